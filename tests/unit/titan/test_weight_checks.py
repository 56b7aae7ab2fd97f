"""Initial weights are those that ``transformers`` would load, and an export is the trained model."""

import json
import shutil
from dataclasses import dataclass, replace

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from safetensors.torch import load_file, save_file
from torchtitan.components.checkpointer import CheckpointManager, ModelWrapper

from monarch_titan.checkpoints.folder.step_files import write_options
from monarch_titan.config.loader import find, load_given
from monarch_titan.config.writer import REPLACED, to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import compat, installed, moved_names
from monarch_titan.titan.checks.weight_checks import check_resumed, check_weights
from monarch_titan.titan.configuration.rope import set_llama_factor
from monarch_titan.titan.export import CheckpointExport, is_exportable
from monarch_titan.titan.hf.transformers_config import moe_of
from monarch_titan.titan.model.lora import check_lora
from monarch_titan.titan.model.precision import keep_precision
from monarch_titan.titan.model_record import model_record
from tests.support.initial_weights import configured
from tests.support.published import edit_config, reference_logits, save_model, titan_logits, titan_model

pytestmark = pytest.mark.slow


def edit_weights(folder, change):
    weights = load_file(folder / "model.safetensors")
    save_file(weights | change(weights), folder / "model.safetensors", {"format": "pt"})


@pytest.fixture
def sharded(tmp_path):
    folder = save_model(tmp_path / "model", "llama_scaled")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    (folder / "model.safetensors").rename(tmp_path / "whole.safetensors")
    model.save_pretrained(folder, max_shard_size="60kB")
    return folder


def test_files_outside_the_index_are_not_read(sharded):
    zeros = {name: tensor * 0 for name, tensor in load_file(sharded.parent / "whole.safetensors").items()}
    for name in ("a", "ema", "model_old", "z", "backup"):
        save_file(zeros, sharded / f"{name}.safetensors")
    assert (titan_logits(titan_model(configured(sharded))) - reference_logits(sharded)).abs().max() < 1e-4


def test_two_models_in_one_folder_are_refused(sharded):
    shutil.copy(sharded.parent / "whole.safetensors", sharded / "model.safetensors")
    with pytest.raises(ConfigError, match=r"must hold one model, got .* with both model\.safetensors and model"):
        check_weights(configured(sharded))
    (sharded / "model.safetensors").replace(sorted(sharded.glob("model-*"))[0])
    with pytest.raises(ConfigError, match=r"where \S+ is in both model-00001-\S+ and model-00002-"):
        check_weights(configured(sharded))


BIAS, NORM, EMBEDDING = "model.layers.0.self_attn.q_proj.bias", "model.norm.weight", "model.embed_tokens.weight"


@pytest.mark.parametrize(
    ("change", "fields", "message"),
    [
        (lambda _: {}, {"num_hidden_layers": 1}, "also has model.layers.1."),
        (lambda _: {BIAS: torch.ones(64)}, {}, f"also has {BIAS}, which this model would not load"),
        (lambda old: {"lm_head.weight": old[EMBEDDING] + 1}, {}, "although tie_word_embeddings is true"),
        (lambda old: {NORM: old[NORM].to(torch.int8)}, {}, f"{NORM} is I8 and not one of F16, BF16, F32, F64"),
        (lambda old: {NORM: old[NORM].to(torch.float8_e4m3fn)}, {}, f"{NORM} is F8_E4M3"),
        (lambda old: {"lm_head.weight": old[EMBEDDING].clone()}, {}, None),
        (lambda _: {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(8)}, {}, None),
        (lambda _: {}, {"num_hidden_layers": 1, "num_nextn_predict_layers": 1}, None),
        (lambda old: {name: tensor.half() for name, tensor in old.items()}, {}, None),
    ],
)
def test_stored_tensor_that_is_not_loaded_as_it_is_meant_is_refused(tmp_path, change, fields, message):
    edit_weights(folder := save_model(tmp_path / "model", "llama_tied"), change)
    edit_config(folder, **fields)
    if message is None:
        check_weights(configured(folder))
        return
    with pytest.raises(ConfigError, match=r"^torchtitan\.model must hold the weights of ") as refused:
        check_weights(configured(folder))
    assert message in str(refused.value)


@pytest.mark.parametrize("field", ["num_hidden_layers", "hidden_size", "vocab_size"])
def test_size_beyond_its_limit_is_refused(tmp_path, field):
    edit_config(folder := save_model(tmp_path / "model", "llama_tied"), **{field: 10**10})
    with pytest.raises(ConfigError, match=rf"{field} in config\.json must be at most \d+, got 10000000000"):
        configured(folder)


# Exports


def with_lora(config):
    if installed.version() == "v3":
        from torchtitan.components.lora import LoRAConverter

        targets = ["wqkv", "wq", "wkv_b", "wo", "w1", "w2", "lm_head"]
        config.model_spec.model = (
            LoRAConverter.Config(rank=8, alpha=4.0, target_modules=targets).build().convert(config.model_spec.model)
        )
        return config
    from torchtitan.config.transform import LoRATransform, apply_transforms

    targets = ["wqkv", "wq", "wkv_b", "wo", "w13", "w2"]
    return apply_transforms(config, [LoRATransform(rank=8, alpha=4.0, target_modules=targets)])


def exported(config, folder, stock=None):
    """Save a model with random adapters as a run would, and describe its export with the stock configuration."""
    installed.trainer().prepare(config)
    meta = installed.meta_model(config).config
    model = installed.checkpoint_format(meta).model.build().eval()
    for name, parameter in model.named_parameters():
        parameter.data.normal_(mean=float("norm" in name), std=0.1)
    for name, buffer in model.named_buffers():
        if "expert_bias" in name:
            buffer.uniform_(6.8, 7.1)
    dcp.save(model.state_dict(), checkpoint_id=(step := folder / "step-1"), no_dist=True)
    write_options(
        step, installed.checkpoint_format(meta).extra_records() | model_record(installed.checkpoint_format(meta).model)
    )
    return model, CheckpointExport.of(installed.meta_model(stock or config).config, step, folder / "export")


def written(export):
    export.begin()
    export.write()
    export.finish()
    return export.folder


@pytest.mark.parametrize("name", ["llama_tied", "llama_scaled", "qwen3", "qwen3_moe", "deepseek"])
def test_adapters_are_added_to_the_weights_although_config_toml_does_not_know_them(tmp_path, name):
    source = save_model(tmp_path / "model", name)
    model, export = exported(with_lora(configured(source)), tmp_path, configured(source))
    assert not export.obstacle() and is_exportable(with_lora(configured(source)))
    tolerance = 1e-4 if name.startswith(("llama", "qwen3")) and "moe" not in name else 5e-2  # experts use bfloat16
    assert (reference_logits(written(export)) - titan_logits(model)).abs().max() < tolerance


@pytest.mark.parametrize("name", ["llama_tied", "qwen3", "qwen3_mixed", "deepseek", "deepseek_yarn", "gpt_oss"])
def test_default_targets_of_lora_are_exported_for_each_family(tmp_path, monkeypatch, name):
    monkeypatch.setattr(torch.Tensor, "bfloat16", lambda tensor: tensor)  # as experts would round
    config = configured(save_model(tmp_path / "model", name), "torchtitan.lora.rank=4")
    assert is_exportable(config)
    model, export = exported(config, tmp_path)
    assert all(each.requires_grad == (".lora_" in key) for key, each in model.named_parameters())
    assert not export.obstacle()
    assert (reference_logits(written(export)) - titan_logits(model)).abs().max() < 1e-3


@pytest.mark.parametrize("target", ["wkv_a", "wq_a"])
def test_target_that_torchtitan_cannot_adapt_is_refused(tmp_path, target):
    options = ("torchtitan.lora.rank=4", f"torchtitan.lora.targets=[wo,{target}]")
    with pytest.raises(ConfigError, match=rf"targets must .* can adapt, got '{target}': .* wkv_b, wo, wq_b\.$"):
        check_lora(installed.titan_options(configured(save_model(tmp_path, "deepseek_yarn"), *options)))


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("name", ["llama_tied", "qwen3_moe", "deepseek", "gpt_oss"])
def test_export_rounds_only_what_transformers_would(tmp_path, name, dtype):
    _, export = exported(configured(save_model(tmp_path / "model", name)), tmp_path)
    folders = [written(replace(export, dtype=each, folder=tmp_path / each)) for each in ("float32", dtype)]
    expected, found = (
        transformers.AutoModelForCausalLM.from_pretrained(each, dtype=dtype).state_dict() for each in folders
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    stored = load_file(next(folders[1].glob("*.safetensors")))
    assert all(stored[key].dtype == expected[key].dtype for key in stored.keys() & expected.keys())


def test_final_model_of_torchtitans_checkpointer_keeps_its_buffers(tmp_path):
    model = torch.nn.BatchNorm1d(4)
    model.running_mean.uniform_()
    saved = {}
    checkpointer = CheckpointManager.__new__(CheckpointManager)
    vars(checkpointer).update(
        states={"model": ModelWrapper(model)},
        folder=str(tmp_path),
        export_dtype=torch.bfloat16,
        last_save_model_only=True,
        last_save_in_hf=False,
        dcp_save=lambda state, **_: saved.update(state),
        close=lambda: None,
    )
    keep_precision(checkpointer)
    compat.save_model(checkpointer, 1)
    assert saved["weight"].dtype == torch.bfloat16 and torch.equal(saved["running_mean"], model.running_mean)


def with_own_block(config, *, extra=False):
    layers = installed.titan_options(config).model.layers
    stock = type(layers[1])

    class Block(stock._owner):
        @dataclass(kw_only=True, slots=True)
        class Config(stock):
            pass

        def __init__(self, config):
            super().__init__(config)
            if extra:
                self.gain = torch.nn.Parameter(torch.ones(1))

    layers[1] = Block.Config(
        **{name: getattr(layers[1], name) for name in stock.__dataclass_fields__ if name[0] != "_"}
    )
    return config


def test_module_of_the_user_is_refused_by_name_and_its_weights_can_be_had(tmp_path):
    source = save_model(tmp_path / "model", "llama_scaled")
    with pytest.raises(ConfigError, match=r"last_save_in_hf must be false .*layers\.1 is a \S+Block, .*--weights-only"):
        is_exportable(with_own_block(configured(source)))
    assert not is_exportable(with_own_block(configured(source, "checkpoint.last_save_in_hf=false")))
    _, export = exported(with_own_block(configured(source), extra=True), tmp_path, configured(source))
    assert export.obstacle().startswith("layers.1 is a ")
    folder = written(replace(export, weights_only=True))
    names = json.loads((folder / "model.safetensors.index.json").read_text())["weight_map"]
    assert {"layers.1.gain", NORM} <= names.keys() and not (folder / "config.json").exists()


def test_model_that_was_changed_in_python_is_not_exported_as_that_of_config_toml(tmp_path):
    edit_config(source := save_model(tmp_path / "model", "llama_scaled"), rms_norm_eps=0.5)
    config = configured(source)
    edit_config(source, rms_norm_eps=0.25)
    obstacle = exported(config, tmp_path, configured(source))[1].obstacle()
    assert obstacle == "it was trained with rms_norm_eps = 0.5, and its config.toml gives 0.25"


def layer(config, number=1):
    return installed.titan_options(config).model.layers[number]


def with_layer_norm(config):
    from torchtitan.models.common import LayerNorm

    installed.titan_options(config).model.norm = LayerNorm.Config(normalized_shape=64, eps=1e-3)


def with_other_scaling(config):
    with_option(layer(config).attention, "rope")  # layers may share it
    set_llama_factor(layer(config).attention.rope, 1.0)


def with_option(part, name, **options):
    setattr(part, name, replace(getattr(part, name), **options))


@pytest.mark.parametrize(
    ("name", "change", "message"),
    [
        ("llama_tied", lambda config: with_option(layer(config), "ffn_norm", eps=0.5), "layers.1.ffn_norm.eps is 0.5"),
        ("llama_tied", lambda config: with_option(layer(config).attention, "rope", theta=7.0), "rope.theta is 7.0"),
        ("llama_scaled", with_other_scaling, "(factor=1.0," if moved_names.since(5) else "factor is 1.0 and"),
        ("llama_tied", with_layer_norm, "norm is LayerNorm, where transformers has RMSNorm"),
        ("qwen3", lambda config: with_option(layer(config), "attention", qk_norm=None), "qk_norm is missing"),
        ("qwen3_moe", lambda config: with_option(moe_of(layer(config)), "router", route_scale=3.0), "scale is 3.0"),
    ],
)
def test_stock_modules_that_config_json_cannot_describe_are_refused(tmp_path, name, change, message):
    change(config := configured(source := save_model(tmp_path / "model", name), "checkpoint.last_save_in_hf=false"))
    assert not is_exportable(config)
    _, export = exported(config, tmp_path, configured(source))
    assert message in export.obstacle()
    assert any(written(replace(export, weights_only=True)).glob("*.safetensors"))


@pytest.mark.parametrize(
    ("name", "message"), [("adapter_config.json", "no PEFT adapter"), ("pytorch_model.bin", "convert it")]
)
def test_folder_of_which_transformers_would_read_other_files_is_refused(tmp_path, name, message):
    ((folder := save_model(tmp_path / "model", "llama_tied")) / name).write_text("{}")
    (folder / "model.safetensors").rename(folder / "ema.safetensors")
    with pytest.raises(ConfigError, match=message):
        check_weights(configured(folder))


def test_routing_bias_that_transformers_lacks_is_refused(tmp_path):
    options = ["torchtitan.module=gpt_oss", "torchtitan.config=gpt_oss_debugmodel", "hf_assets_path=byte_tokenizer"]
    config = installed.meta_model(load_given(find(None, options)).config).config
    obstacle = CheckpointExport.of(config, tmp_path, tmp_path).obstacle(saved=False)
    assert obstacle.startswith("transformers has no place for the trained tensor layers.0.") and "bias" in obstacle


@pytest.mark.parametrize("change", [with_own_block, with_lora])
def test_model_that_a_program_has_changed_is_never_continued_as_the_stock_one(tmp_path, change):
    source = save_model(tmp_path / "model", "llama_tied")
    exported(change(configured(source)), tmp_path)
    check_resumed(change(configured(source)), tmp_path / "step-1")
    with pytest.raises(ConfigError, match="resume with the program"):
        check_resumed(configured(source), tmp_path / "step-1")
    assert REPLACED in to_toml(change(configured(source))) and REPLACED not in to_toml(configured(source))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("rank=-1", "rank must be at least 0"),
        ("alpha=4", "rank must be set with alpha"),
        ("rank=4 alpha=0", "alpha must be"),
        ("rank=4 targets=[q_proj]", "got 'q_proj': there are: .*wo"),
    ],
)
def test_wrong_options_of_lora_are_refused(tmp_path, options, message):
    config = configured(save_model(tmp_path, "llama_tied"), *(f"torchtitan.lora.{each}" for each in options.split()))
    with pytest.raises(ConfigError, match=message):
        check_lora(installed.titan_options(config))
