"""Models and components of other projects pass the checks of a start, and each command answers for them."""

import contextlib
import re
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers

from monarch_titan.cli.validate import validate_options
from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.plan import PlanAssumptions, plan
from monarch_titan.plugin.prepare import prepare
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.compat import owner, transformers_unpatched
from monarch_titan.titan.export import NO_EXPORT, CheckpointExport, is_exportable
from monarch_titan.titan.hf.backend import REPLACED_EXPERTS
from monarch_titan.titan.user_code.inspection import builds_stock
from tests.support import own_models
from tests.support.titan import MINOR

EXPORTS = "checkpoint.last_save_in_hf=true"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def given(function, *options):
    base = [f"torchtitan.module={own_models.__name__}", f"torchtitan.config={function}"]
    return find(None, [*base, "checkpoint.enable=true", "monarch.num_replicas=2", *options])


def configured(function, *options):
    return load_given(given(function, *options)).config


def exported(config, model):
    """Save a model, and export it as the end of a run does."""
    dcp.save(model.state_dict(), checkpoint_id="step-1", no_dist=True)
    export = CheckpointExport.at_end(config, Path("step-1"), Path("model"), ByteTokenizer())
    assert export.obstacle() == ""
    export.begin()
    export.write()
    export.finish()
    return export.folder


@pytest.mark.parametrize(
    ("function", "note"),
    [
        ("without_blocks", "cannot be exported"),
        ("needs_ranks", "may not be exportable"),
        ("own_optimizer", ""),
        ("own_loader", ""),
        ("own_tokenizer", "the tokenizer may not work"),
        ("own_fields", ""),
    ],
)
def test_run_starts_and_its_file_can_be_read(function, note):
    with prepare(configured(function), []) as started:
        assert re.search(note, "\n".join(started.first_events[0].notes))
        assert load(started.folder / "config.toml").torchtitan.config == function


@pytest.mark.parametrize("function", ["without_blocks", "needs_ranks", "other_arguments", "needs_gpus"])
def test_failed_estimate_is_a_note_of_validate_and_the_answer_of_plan(function):
    result = validate_options(given(function))
    assert result.errors == []
    assert result.host_error == ""
    with pytest.raises(ConfigError, match=r"\Athe memory cannot be estimated: .*\Z") as refusal:
        plan(result.config, gpu="MI325X", hosts=None, assumed=PlanAssumptions())
    assert str(refusal.value) in result.notes


@pytest.mark.parametrize("degree", ["expert", "pipeline"])
def test_rules_on_sharding_are_only_for_known_models(degree):
    options = [f"parallelism.{degree}_parallel_degree=2", "monarch.procs_per_host=2"]
    is_titans_rule = degree == "expert" and moved_names.since(5)
    with pytest.raises(ConfigError, match="no routed experts") if is_titans_rule else contextlib.nullcontext():
        check(configured("other_arguments", *options), files=False)
    with pytest.raises(ConfigError, match=r"has no experts|stages"):
        check(configured("stock", *options), files=False)


def test_embedding_and_head_may_have_a_stage_each():
    options = ["parallelism.pipeline_parallel_degree=3", "parallelism.pipeline_parallel_schedule=GPipe"]
    check(configured("stock", "monarch.procs_per_host=3", *options), files=False)


def test_patched_class_is_not_known(monkeypatch):
    schedule = installed.titan_options(own_models.stock()).schedule
    assert builds_stock(schedule)
    monkeypatch.setattr(owner(type(schedule)), "step", lambda self: None)
    assert not builds_stock(schedule)


def test_own_model_is_named_at_the_start_and_gets_its_weights_at_the_end():
    config = configured("own_class", EXPORTS)
    assert not is_exportable(config, notes := [])
    assert notes[0].startswith(f"{NO_EXPORT}: the model is a tests.support.titan.Own")
    model = installed.meta_model(config)
    folder = exported(model.config, model.whole.to_empty(device="cpu"))
    assert "model.norm.weight" in (folder / "model.safetensors.index.json").read_text()
    assert not (folder / "config.json").exists()


@pytest.mark.slow
def test_llama_of_graph_trainer_has_the_config_of_llama():
    files = []
    for function in ("graph_trainer", "stock"):
        model = installed.meta_model(configured(function))
        files.append((exported(model.config, model.whole.to_empty(device="cpu")) / "config.json").read_text())
    assert files[0] == files[1]


def publish(family, **fields):
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "vocab_size": 300}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8}
    kind = getattr(transformers, f"{family}Config")
    kind(architectures=[f"{family}ForCausalLM"], **sizes, **heads, **fields).save_pretrained("published")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "fields"),
    [
        ("Mistral", {"sliding_window": 4, "rope_theta": 50.0}),
        ("Qwen3", {"tie_word_embeddings": True}),
        ("Granite", {"logits_scaling": 8.0, "residual_multiplier": 0.5}),
    ],
)
def test_transformers_gives_the_logits_of_its_backend(family, fields):
    publish(family, **fields)
    initialize = transformers.PreTrainedModel._init_weights
    result = validate_options(given("backend", EXPORTS))
    assert result.errors == []
    assert result.estimate or MINOR == 3  # there, the backend shards only with torch 2.14 or newer
    assert is_exportable(result.config)
    assert transformers.PreTrainedModel._init_weights is initialize

    config = installed.meta_model(result.config).config
    with transformers_unpatched():
        model = own_models.model_of(config).build()
    model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.clone())  # as the backend's sharding does
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.3)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(exported(config, model))

    model.model.config._attn_implementation = "sdpa"  # flex attention would be compiled
    tokens = torch.arange(12).unsqueeze(0)
    causal = torch.ones(1, 1, 12, 12, dtype=torch.bool).tril()
    if MINOR == 3:
        expected = model(tokens, positions=tokens, attention_masks=causal)[0]
    else:
        expected = model(tokens[0], attention_metadata=causal)
    torch.testing.assert_close(loaded(tokens).logits[0], expected)


@pytest.mark.slow
def test_backend_may_divide_the_context():
    publish("Mistral")
    check(configured("backend", "parallelism.context_parallel_degree=2", "monarch.procs_per_host=2"), files=False)


@pytest.mark.slow
def test_backend_with_experts_is_named_at_the_start():
    publish("Qwen3Moe")
    assert not is_exportable(configured("backend_with_experts", EXPORTS), notes := [])
    assert REPLACED_EXPERTS in notes[0]
