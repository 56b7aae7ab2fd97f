"""A key of ``[torchtitan]`` counts as applied only if its value changes what a trainer is built from."""

import inspect
import re
import sys

import pytest

from monarch_titan.config.loader import find, load_given
from monarch_titan.config.writer import load_for_export, to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job_fit import measure
from monarch_titan.options.overlay import paths
from monarch_titan.options.sections import Base
from monarch_titan.resume.data import local_sources
from monarch_titan.titan import installed
from monarch_titan.titan.checks.effects import unmet_choices
from monarch_titan.titan.hf.published_weights import use_published_weights
from monarch_titan.titan.installed import model_to_train
from monarch_titan.titan.model.lora import check_lora
from monarch_titan.titan.text.tokenizer import configured_template, tokenizer_config
from tests.support.published import save_model
from tests.support.titan import optim

REFUSED_LATER = pytest.mark.until(3, "later releases refuse such a choice, which 0.3 has ignored")

VALUES = {
    "module": ("llama3", "qwen3"),
    "config": ("llama3_debugmodel", "llama3_8b"),
    "flavor": ("debugmodel", "8B"),
    "model": ("./llama_tied", "./qwen3_moe"),
    "revision": ("main", "other"),
    "train_from_scratch": ("false", "true"),
    "attn_backend": ("flex", "varlen"),
    "moe_comm_backend": ("standard", "deepep"),
    "optimizer": ("adamw", "muon"),
    "tokenization": ("torchtitan", "transformers"),
    "chat_template": ("a.jinja", "b.jinja"),
    "routing": ("torchtitan", "transformers"),
    "converters": ("{}", "{float8_linear:{emulate:true}}"),
    "lora.rank": ("2", "4"),
    "lora.alpha": ("2", "4"),
    "lora.targets": ("[wo]", "[w2]"),
}

BASES = {
    "function": ("llama3_debug", "data=c4", "torchtitan.optimizer=muon"),
    "function with experts": ("deepseek_v3_debug",),
    "flavor": (None, "torchtitan.module=llama3", "torchtitan.flavor=debugmodel", "torchtitan.lora.rank=2"),
    "published": (None, "torchtitan.model=./qwen3_moe"),
    "own model": (None, "torchtitan.module=own_model", "torchtitan.config=job"),
}

OWN_MODEL = """
import copy
from monarch_titan.titan import installed

BUILT = installed.base_configs().debug_config("deepseek_v3")

def job():
    return copy.deepcopy(BUILT)
"""


@pytest.fixture(scope="module", autouse=True)
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("files")
    for name in ("llama_tied", "qwen3_moe"):
        save_model(folder / name, name)
    for name in VALUES["chat_template"]:
        (folder / name).write_text(name + "{{ messages }}")
    (folder / "own_model.py").write_text(OWN_MODEL)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.syspath_prepend(folder)
        yield
    sys.modules.pop("own_model", None)


def loaded(name, *options):
    return load_given(find(name, options))


def counts_as_applied(result, option):
    return all(row.status == "applied" for row in result.rows if row.old.startswith(f"torchtitan.{option}"))


def given_to_the_trainer(config):
    """Describe the model, the weights, the tokenizer, the data and the optimizer. Raises ConfigError."""
    check_lora(installed.titan_options(config))
    configured_template(config)
    use_published_weights(installed.titan_options(config))
    trainer = installed.trainer()
    trainer.convert_model(config)
    trainer.use_muon(config)
    optimizer = optim(config).optimizer
    muon = inspect.getclosurevars(optimizer.build).nonlocals.get("options")  # test_muon.py has their effect on a step
    parts = [
        model_to_train(config),
        installed.titan_options(config).initial_weights,
        tokenizer_config(config),
        [sources for _, sources in local_sources(config)],
        optimizer,
        bool(muon),
    ]
    return re.sub(r"0x\w+", "", repr(parts))


def test_every_option_has_values_here():
    assert VALUES.keys() == set(paths(Base())) - {"lora"}


@pytest.mark.slow
@pytest.mark.parametrize("option", VALUES)
@pytest.mark.last_case_in_ci
def test_two_values_that_count_as_applied_give_different_trainers(option):
    changed = []
    for name, base in BASES.items():
        if (option, name, installed.version()) == ("routing", "published", "v4"):
            continue  # TorchTitan 0.4's own routers are those of transformers
        try:
            results = [loaded(*base, f"torchtitan.{option}={value}") for value in VALUES[option]]
            first, second = (given_to_the_trainer(result.config) for result in results)
        except ConfigError:
            continue
        assert (first != second) == all(counts_as_applied(result, option) for result in results), name
        changed.append(first != second)
    assert any(changed) or option == "revision", "no base shows its effect"  # only the Hub has revisions


@pytest.mark.parametrize(
    ("base", "option", "value", "reason"),
    [
        ("own model", "attn_backend", "varlen", "the model was built without it"),
        ("own model", "attn_backend", "fast", "Unknown backend: fast"),
        ("function", "converters.float8_grouped_experts", "{}", "the model has none of TorchTitan's experts"),
        pytest.param("function", "attn_backend", "sdpa", "sdpa is no longer", marks=REFUSED_LATER),
    ],
)
def test_start_names_a_kernel_that_the_model_will_not_use(base, option, value, reason):
    result = loaded(*BASES[base], f"torchtitan.{option}={value}")
    assert not counts_as_applied(result, option)
    assert any(note.startswith(f"torchtitan.{option} has no effect here: {reason}") for note in result.notes)


@REFUSED_LATER
def test_unknown_choice_leaves_the_other_one_alone():
    result = loaded("deepseek_v3_debug", "torchtitan.moe_comm_backend=fast", "torchtitan.attn_backend=varlen")
    assert counts_as_applied(result, "attn_backend") and not counts_as_applied(result, "moe_comm_backend")


@REFUSED_LATER
def test_dispatcher_without_expert_parallelism_gets_a_note_and_stops_no_export(tmp_path):
    """Release 0.4.0 has ignored it, and has trained."""
    job = "deepseek_v3_debug", "torchtitan.moe_comm_backend=deepep"
    result = loaded(*job, "monarch.procs_per_host=1", "parallelism.expert_parallel_degree=1")
    assert measure(result.config).worst.exchanged > 0
    assert not counts_as_applied(result, "moe_comm_backend")
    assert [note for note in result.notes if "moe_comm_backend" in note and "expert_parallel_degree above 1" in note]
    parallel = loaded(*job, "monarch.procs_per_host=2", "parallelism.expert_parallel_degree=2").config
    assert unmet_choices(parallel) == {}
    (tmp_path / "config.toml").write_text(to_toml(parallel))
    assert "DeepEP" in repr(parallel.model_spec.model)
    assert "DeepEP" not in repr(load_for_export(tmp_path / "config.toml").model_spec.model)
