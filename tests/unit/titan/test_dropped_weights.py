"""No trained tensor is dropped or replaced unasked, whether or not its folder has a record."""

import copy

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers

import monarch_titan as mt
from monarch_titan.checkpoints.folder.step_files import write_options
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.checks.checkpoint_checks import recorded
from monarch_titan.titan.checks.weight_checks import check_resumed, check_weights
from monarch_titan.titan.export import CheckpointExport
from monarch_titan.titan.model_record import RECORD, model_record
from monarch_titan.titan.saving.checkpoint_reader import VERSION
from tests.support import ROOT
from tests.support.initial_weights import configured
from tests.support.published import edit_config, save_model

pytestmark = pytest.mark.slow

HEAD = "lm_head.weight"


class AddsModules(mt.Callback):
    def on_setup(self):
        pass


@pytest.fixture
def model(tmp_path):
    return save_model(tmp_path / "model", "qwen3")


def untied(config):
    installed.titan_options(config).model.enable_weight_tying = False
    return config


def save(config, step, *, record=True, optimizer=True, more=None):
    """Save a model with random weights as a run would, and return its tensors."""
    installed.trainer().prepare(config)
    view = installed.checkpoint_format(installed.meta_model(config).config)
    module = view.model.build()
    for parameter in module.parameters():
        parameter.data.normal_()
    moments = {f"state.{name}.exp_avg": torch.zeros_like(each) for name, each in module.named_parameters()}
    others = {"optimizer": moments, "ema": {"a.weight": torch.ones(2)}} if optimizer else {}
    dcp.save(module.state_dict() | others | (more or {}), checkpoint_id=step, no_dist=True)
    if record:
        write_options(step, recorded(config) | model_record(view.model))
    return module.state_dict()


def load_initially(model, step, *options):
    check_weights(configured(model, f"checkpoint.initial_load_path={step}", *options))


@pytest.mark.parametrize("record", [True, False], ids=["step", "weights alone"])
def test_initial_load_drops_no_adapter_and_no_head(model, tmp_path, record):
    lora = "torchtitan.lora.rank=4"
    save(configured(model, lora), tmp_path / "lora", record=record, optimizer=record)
    with pytest.raises(
        ConfigError, match=r"LoRA adapters, such as \S+, would not be loaded: .* export .* to leave them out"
    ):
        load_initially(model, tmp_path / "lora")
    load_initially(model, tmp_path / "lora", lora)

    save(untied(configured(model)), tmp_path / "untied", record=record, optimizer=record)
    with pytest.raises(ConfigError, match=r"lm_head\.weight.* differ, but this model ties them: build the model"):
        load_initially(model, tmp_path / "untied")
    save(configured(model), tmp_path / "tied", record=record, optimizer=record)
    load_initially(model, tmp_path / "tied")


def test_initial_load_does_not_rescale_adapters(model, tmp_path):
    lora = "torchtitan.lora.rank=4", "torchtitan.lora.alpha=64"
    save(configured(model, *lora), tmp_path / "lora")
    with pytest.raises(ConfigError, match=r"alpha must give the scale .* alpha / rank = 16, got 2"):
        load_initially(model, tmp_path / "lora", lora[0])
    load_initially(model, tmp_path / "lora", *lora)


def test_further_layers_are_refused_until_the_manuals_program_has_cut_them(model, tmp_path, monkeypatch):
    save(configured(model), tmp_path / "outputs/replica_0/checkpoint/step-1000")
    edit_config(model, num_hidden_layers=1, layer_types=["full_attention"])
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match=r"layers\.1\.\S+ would not be loaded: to load only some"):
        load_initially(model, tmp_path / "outputs/replica_0/checkpoint/step-1000")
    exec((ROOT / "docs/examples/cut_layers.py").read_text(encoding="utf-8").replace(">= 16", ">= 1"), {})
    load_initially(model, tmp_path / "part")


def test_caches_and_modules_that_a_users_code_may_add_are_no_reason_to_refuse(model, tmp_path):
    caches = {name: torch.ones(4) for name in ("freqs_cis", "rope_cache", "layers.0.moe.tokens_per_expert")}
    save(configured(model), tmp_path / "caches", more=caches)
    load_initially(model, tmp_path / "caches")
    save(configured(model), tmp_path / "value", more={"value_head.weight": torch.ones(1, 64)})
    load_initially(model, tmp_path / "value", f"monarch.callbacks=[{__name__}.AddsModules]")
    with pytest.raises(ConfigError, match=r"value_head\.weight would not be loaded"):
        load_initially(model, tmp_path / "value")


@pytest.mark.parametrize("record", [True, False], ids=["record", "optimizer alone"])
def test_head_that_a_program_has_untied_is_exported_and_never_tied_by_a_resume(model, tmp_path, record):
    weights = save(untied(configured(model)), step := tmp_path / "step-1", record=record)
    if not record:
        write_options(step, recorded(configured(model)))
    with pytest.raises(ConfigError, match=r"differ, but this model ties them.*resume with the program"):
        check_resumed(configured(model), step)
    check_resumed(untied(configured(model)), step)

    export = CheckpointExport.of(installed.meta_model(configured(model)).config, step, tmp_path / "export")
    assert export.obstacle() == ""
    export.begin()
    export.write()
    export.finish()
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "export")
    assert torch.equal(exported.lm_head.weight, weights[HEAD])
    assert torch.equal(exported.model.embed_tokens.weight, weights["tok_embeddings.weight"])


def test_another_torchtitan_may_not_change_a_constant_but_a_later_start_may(model, tmp_path):
    config = configured(model)
    save(config, step := tmp_path / "step-1")
    options = recorded(config) | copy.deepcopy(model_record(installed.titan_options(config).model))
    options[RECORD]["config"]["rope_theta"] = 5e6
    write_options(step, options)
    check_resumed(configured(model), step)
    write_options(step, options | {VERSION: 4 if moved_names.release().minor != 4 else 5})
    with pytest.raises(ConfigError, match=r"the model's rope_theta must be 5000000\.0, as when TorchTitan 0\.\d saved"):
        check_resumed(configured(model), step)
