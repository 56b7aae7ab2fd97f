"""Files and arguments in the names of every version, on TorchTitan 0.4."""

from __future__ import annotations

import re
import tomllib
import typing
from operator import attrgetter
from pathlib import Path

import pytest
import torch
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models import llama3
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel

from monarch_titan.cli.validate import validate_options
from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.installation.titan_releases import RELEASES
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.configuration.names import (
    MICROBATCH,
    MICROBATCHES,
    OPTIMIZERS,
    STEP_BATCH,
)
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.v4 import models
from monarch_titan.titan.v4.models import CONTEXT
from tests.tools.titan_release import record

pytestmark = pytest.mark.slow

OLD = '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
NEW = OLD.replace('"llama3"', '"torchtitan_recipes.tests.models.llama3"')
OWN = f'[torchtitan]\nmodule = "{__name__}"\nconfig = "two_layers"\n'
EXPERTS = OLD.replace("llama3", "deepseek_v3")
PIPELINE = "parallelism.pipeline_parallel_degree=2"
GROUPS = """
[[optimizer.param_groups]]
pattern = '{}'
optimizer_name = "Adam"
optimizer_kwargs = {{lr = 0.5}}
[[optimizer.param_groups]]
pattern = ".*"
optimizer_name = "AdamW"
optimizer_kwargs = {{lr = 0.25}}
"""


def two_layers():
    config = deepseek_v3_debugmodel()
    config.model.layers = config.model.layers[:2]
    return config


def late_mistake():
    config = deepseek_v3_debugmodel()
    config.debug.spmd_typechecking = True
    config.parallelism.pipeline_parallel_degree = 2
    return config


@pytest.fixture
def file(tmp_path):
    def write(text: str, name: str = "run.toml") -> Path:
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


def described(config) -> list[str]:
    return re.sub(r" at 0x[0-9a-f]+", "", repr(config)).split(", ")


batch = attrgetter(CONTEXT, MICROBATCH, MICROBATCHES, STEP_BATCH)


def test_every_fact_has_its_declared_type(file):
    options, declared = installed.titan_options(load(file(EXPERTS))), typing.get_type_hints(TitanOptions)
    assert [
        name
        for name, kind in declared.items()
        if kind is not typing.Any and not isinstance(getattr(options, name), kind)
    ] == []


def test_each_way_to_name_a_model_keeps_its_numbers(file):
    text = '[torchtitan]\nconfig = "llama3_8b"\nmodule = "{}"'
    old, new = (load(file(text.format(module))) for module in ("llama3", "torchtitan_recipes.models.llama3"))
    assert (batch(old), old.dataloader.shuffle, installed.titan_options(old).compiled) == (
        (8192, 8192, 1, -1),
        False,
        False,
    )
    assert (batch(new), new.dataloader.shuffle, installed.titan_options(new).compiled) == (
        (131072, 131072, 1, -1),
        True,
        True,
    )
    assert installed.titan_options(old).model_name == installed.titan_options(new).model_name == "llama3 8B"


def test_a_recipe_of_0_4_is_built_for_the_options(file):
    text = '[torchtitan]\nconfig = "llama3_8b"\nmodule = "torchtitan_recipes.models.llama3"\nattn_backend = "flex"'
    flavors = dict(llama3.MODEL_FLAVORS)
    config = load(file(text), f"{CONTEXT}=512", "parallelism.enable_sequence_parallel=false")
    assert flavors == llama3.MODEL_FLAVORS
    parallelism = ParallelismConfig(enable_sequence_parallel=False)
    expected = llama3.build_model_config("8B", parallelism=parallelism, seq_len=512, attn_backend="flex")
    assert described(config.model) == described(expected)
    assert batch(config) == (512, 512, 1, -1)


@pytest.mark.parametrize(
    ("base", "degree", "option", "value"),
    [(EXPERTS, "expert", "expert_parallel_degree", 1), (OLD, "tensor", "enable_sequence_parallel", False)],
)
def test_a_model_built_for_another_parallelism_is_refused(file, base, degree, option, value):
    config = load(file(base), f"parallelism.{degree}_parallel_degree=2")
    check(config)
    setattr(config.parallelism, option, value)
    with pytest.raises(ConfigError, match=f"{option} must be as it was when the model was built"):
        check(config)


def test_a_dispatcher_has_room_for_the_final_batch(file):
    options = ("torchtitan.moe_comm_backend=deepep", "parallelism.expert_parallel_degree=2", f"{MICROBATCH}=4096")
    config = load(file(OWN), *options, "parallelism.tensor_parallel_degree=2")
    assert [part.num_max_tokens_per_rank for part in models.parts(config.model, *models.BUFFERED)] == [2048]


@pytest.mark.parametrize(
    ("text", "arguments", "expected"),
    [
        ("seq_len = 64\nlocal_batch_size = 2\nglobal_batch_size = 4", "", (64, 128, 1, 256)),
        ("seq_len = 64\nlocal_batch_size = 2", f"{CONTEXT}=32", (32, 64, 1, -1)),
        ("seq_len = 64\nlocal_batch_size = 2", f"{MICROBATCH}=512", (64, 512, 1, -1)),
        ("seq_len = 64", f"{MICROBATCH}=512 training.local_batch_size=3", (64, 192, 1, -1)),
        ("seq_len = 64", f"training.local_batch_size=3 {MICROBATCH}=512", (64, 512, 1, -1)),
        ("seq_len = 64", PIPELINE, (64, 64, 8, -1)),
        ("seq_len = 64", f"{PIPELINE} parallelism.pipeline_parallel_microbatch_size=2", (64, 128, 4, -1)),
        ("seq_len = 64\nlocal_batch_size = 4", f"{PIPELINE} {MICROBATCHES}=6", (64, 64, 6, -1)),
        *(
            ("max_context_length = 64\nnum_tokens_per_microbatch_per_dp_rank = 128", arguments, expected)
            for arguments, expected in {
                "training.seq_len=32": (32, 64, 1, -1),
                f"{CONTEXT}=32": (32, 128, 1, -1),
                "training.local_batch_size=3": (64, 192, 1, -1),
                f"{PIPELINE} training.local_batch_size=8": (64, 128, 4, -1),
            }.items()
        ),
    ],
)
def test_the_last_source_decides_the_batch(file, text, arguments, expected):
    assert batch(load(file(f"{OLD}[training]\n{text}"), *arguments.split())) == expected


@pytest.mark.parametrize("order", [1, -1])
def test_precedence_does_not_depend_on_the_name(file, order):
    first, second = ["training.max_norm", "optim.max_norm"][::order]
    assert load(file(f"{first} = 2\n{OLD}", "base.toml"), f"{second}=3").optim.max_norm == 3
    assert load(file(f'extends = "base.toml"\n{second} = 4')).optim.max_norm == 4
    assert load(file(f'{first} = 2\n[model]\nname = "llama3"'), f"{second}=5").optim.max_norm == 5
    with pytest.raises(ConfigError, match="set the same option"):
        load(file(f"{first} = 2\n{second} = 3\n{OLD}"))


def test_sections_are_switched_on_in_the_way_of_their_version(file):
    old = load(file(OLD), "checkpoint.interval=3", "validator.freq=3")
    assert (old.checkpointer, old.validator) == (None, None)
    old = load(file(OLD), "checkpoint.enable=true", "validator.enable=true")
    assert (old.checkpointer.interval, old.validator.freq) == (10, 5)
    new = load(file(NEW), "checkpointer.interval=3", "validator.freq=3")
    assert (new.checkpointer.interval, new.validator.freq) == (3, 3)


def test_parameter_groups_mean_the_same_as_on_0_3(file):
    config = load(file(EXPERTS + GROUPS.format(r"\.moe\.router\.")), "optimizer.implementation=foreach")
    routers, rest = config.optim.optimizer.optimizers
    with torch.device("meta"):
        names = [name for name, _ in config.model.build().named_parameters() if re.search(routers.pattern, name)]
    assert names == [f"layers.{layer}.feed_forward.router.gate.weight" for layer in range(1, 6)]
    assert (type(routers).__qualname__, routers.lr, routers.fused) == ("Adam.Config", 0.5, False)
    assert (rest.betas, rest.weight_decay, rest.foreach) == ((0.9, 0.999), 0.01, True)
    with pytest.raises(ConfigError, match="one parameter on TorchTitan"):
        load(file(OLD + GROUPS.format(r"\.w1\.")))


@pytest.mark.parametrize(
    ("base", "arguments"),
    [
        (OLD, "dataloader.dataset=local_text hf_assets_path=byte_tokenizer checkpoint.enable=true"),
        (OLD, f"{PIPELINE} activation_checkpoint.mode=none compile.enable=true dataloader.dataset_path=/data"),
        (OLD, "parallelism.tensor_parallel_degree=2 compile.enable_async_tensor_parallel=true"),
        (OLD, "validator.enable=true validator.dataloader.dataset=local_text training.enable_cpu_offload=true"),
        (EXPERTS + GROUPS.format("moe"), "parallelism.context_parallel_degree=2 debug.moe_force_load_balance=true"),
        (NEW, "activation_remat.save_regions=[] optim.ema.decays=[0.9] validator.steps=2 training.local_batch_size=9"),
        (NEW, "parallelism.context_parallel_degree=2 dataloader.dataset=c4 dataloader.dataset_path=/c4"),
        (OWN, "training.seq_len=64 parallelism.expert_parallel_degree=2 activation_remat.mode=full"),
        (
            '[torchtitan]\nmodule = "torchtitan_recipes.tests.torchft.llama3"\nconfig = "llama3_torchft_debugmodel"',
            "training.seq_len=64",
        ),
        (OLD, "metrics.enable_wandb=true profiler.enable_profiling=true profiler.enable_memory_snapshot=true"),
    ],
    ids=range(10),
)
def test_a_written_file_loads_back(file, base, arguments):
    config = load(file(base), *arguments.split())
    check(config, files=False)
    text = to_toml(config)
    assert not text.startswith("#")
    assert not {"checkpoint", "optimizer", "lr_scheduler", "activation_checkpoint"} & tomllib.loads(text).keys()
    loaded = load_given(find(file(text)))
    assert described(loaded.config) == described(config)
    unapplied = {row.old for row in loaded.rows if row.status != "applied"}
    assert unapplied <= {"torchtitan.routing"}, "only a model without experts has no use for a key"


def test_a_pipeline_with_an_undivided_batch_has_a_note(file):
    written = file(to_toml(load(file(OLD))), "config.toml")
    for arguments, count in (([], 1), (["parallelism.pipeline_parallel_microbatch_size=1"], 0)):
        notes = load_given(find(written, [PIPELINE, "monarch.procs_per_host=2", *arguments])).notes
        assert sum("only one stage" in note for note in notes) == count


def test_objects_replaced_in_python_are_named(file):
    config = load(file(OLD))
    config.model.layers.pop()
    config.dataloader.dataset = config.dataloader.dataset.dataset
    assert {"model", "dataloader"} <= set(re.findall(r"# (\S+) was replaced", to_toml(config)))


def test_each_key_has_an_outcome(file):
    text = "[optimizer]\nlr = 0.1\n[training]\nseq_len = 64\nlocal_batch_size = 2\nmax_norm = 2\n"
    loaded = load_given(find(file(text), ["optim.max_norm=3", "fault_tolerance.enable=true"]))
    assert {row.old: (row.new, row.value) for row in loaded.rows if row.status == "applied"} == {
        "optimizer.lr": (f"{OPTIMIZERS}.0.lr", 0.1),
        "training.seq_len": (CONTEXT, 64),
        "training.local_batch_size": (MICROBATCH, 128),
        "optim.max_norm": ("optim.max_norm", 3),
        "fault_tolerance.enable": ("fault_tolerance.enable", True),
    }
    dropped = {row.old for row in loaded.rows if row.status == "not applied"}
    assert dropped == {"training.max_norm"}


def test_validate_refuses_every_wrong_key(file):
    result = validate_options(find(file(NEW), ["compile.backend=eager", "training.steps=5", "optim.max_nrom=1"]))
    assert result.dialect == "TorchTitan 0.4 to 0.5"
    assert [row.old for row in result.rows if row.status == "refused"] == ["compile.backend", "optim.max_nrom"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("activation_checkpoint.mode=memory_budget", "activation_checkpoint.mode must .* no memory budget"),
        ("parallelism.spmd_backend=full_dtensor", 'spmd_backend must be "spmd_types"'),
        ("optimizer.optimizer_factory_kwargs_by_name.AdamW.a=1", "AdamW.a must be left out on .* in Python"),
        ("compile.components.1=loss", "must be set with the whole list compile.components"),
        ("comm.mode=torchcomms", "comm.mode must"),
        ("training.seq_ln=1", "did you mean training.seq_len"),
        ("checkpoint.enabled=true", r"option checkpoint.enabled; did you mean checkpoint.enable\?"),
        ("checkpointer.enabled=true", r"did you mean checkpointer.enable\?"),
        ("validator.enabled=true", r"did you mean validator.enable\?"),
        ("lr_schedular.warmup_steps=3", r"did you mean lr_scheduler\?"),
        ("activation_checkpoint.mod=full", r"did you mean activation_checkpoint.mode\?"),
        ("dataloader.datset_path=x", r"did you mean dataloader.dataset_path\?"),
        ("compile.foo=1", "option compile.foo; there are: backend, components, enable"),
        ("dataloader.dataset=local_text dataloader.read_options.num_threads=1", "option dataloader.read_options;"),
        ("training.seq_len=long", "training.seq_len must be an integer"),
        ("training.seq_len=1000000", "exceeds max context length"),
        ("training.global_batch_size=3", "num_tokens_per_train_step must"),
        ("steps=8", "did you mean training.steps"),
        ("model.dim=8", "model.dim is code"),
        ("model.local_compile_regions=[all]", f"{models.REGIONS} must name only"),
        ("dataloader.dataset=pile", "must be one of local_text, c4"),
        ("optimizer.param_groups.0.optimizer_name=SGD", "optimizer_name must be Adam or AdamW"),
        (f"{OPTIMIZERS}.1.lr=1", "one of the 1 optimizer"),
        (f"{OPTIMIZERS}.0.lr=-1", "lr must be valid for AdamW"),
        ("torchtitan.module=flux", 'must be "torchtitan_recipes.models.flux"'),
        ("torchtitan.config=deepseek_v3_debugmodel_mtp", "torchtitan_recipes.tests.models.deepseek_v3"),
        ("torchtitan.moe_comm_backend=minimal_async_ep", "must be one of standard"),
        ("parallelism.tensor_parallel_degree=2", "expert_parallel_degree must be at least"),
        (f"{PIPELINE} training.local_batch_size=1", "at least 2 micro-batches"),
        (f"{PIPELINE} parallelism.pipeline_parallel_layers_per_stage=1", "does not fit pipeline_parallel_degree"),
        ("validator.enable=true monarch.procs_per_host=2", "validator.steps must be at least 1"),
    ],
)
def test_refusals_take_one_line(file, arguments, message):
    with pytest.raises(ConfigError, match=message) as refusal:
        check(load(file(EXPERTS), *arguments.split()))
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize("base", [OLD, NEW])
def test_data_sources_select_local_text_and_are_written_back(file, base):
    tables = '[[data.sources]]\npath = "a"\nweight = 3\n[[data.sources]]\npath = "b"\ndtype = "uint16"\n'
    config = load(file(base + tables), "data.sources.1.weight=2")
    data = installed.titan_options(config).data
    assert (data.name, data.path, [source.weight for source in data.sources]) == ("local_text", None, [3, 2])
    assert load(file(to_toml(config))).dataloader == config.dataloader


def test_value_that_a_function_assigns_after_titans_own_check_gets_one_line(file):
    with pytest.raises(ConfigError, match=r"torchtitan\.config: TorchTitan refuses its options: SPMD"):
        load(file(OWN.replace("two_layers", "late_mistake")))


def test_every_option_of_an_earlier_release_with_this_adapter_can_still_be_set():
    now = record.read(moved_names.release())["options"]
    earlier = [
        each for each in RELEASES if each.adapter == moved_names.release().adapter and moved_names.since(each.minor)
    ]
    vanished = {option for each in earlier for option in record.read(each)["options"]} - now.keys()
    not_applied = {"profiler.cuspy", "profiler.cuspy.enable_event_node_ids"}  # validate says so
    assert vanished - not_applied - installed.options().native_paths() == set()
