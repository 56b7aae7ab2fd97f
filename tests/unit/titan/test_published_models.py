"""A model built from its ``config.json`` equals that of ``transformers``."""

import json
import re

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from safetensors.torch import load_file, save_file

from monarch_titan.config.checks import check
from monarch_titan.config.loader import find, load_given
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed
from monarch_titan.titan.checks.weight_checks import first_weights
from monarch_titan.titan.export import CheckpointExport
from monarch_titan.titan.hf.hub import INDEX
from monarch_titan.titan.hf.published_weights import lacks_balancing
from tests.support import published
from tests.support.published import MODELS, edit_config, reference_logits, save_model, titan_logits, titan_model


@pytest.fixture
def float32_experts(monkeypatch):
    """TorchTitan rounds the inputs and weights of experts to bfloat16 in every configuration."""
    monkeypatch.setattr(torch.Tensor, "bfloat16", lambda tensor: tensor)


def configured(folder, *overrides):
    options = [f"torchtitan.model={folder}", f"dump_folder={folder}/run", "activation_checkpoint.mode=none"]
    return load_given(find(None, [*options, *overrides])).config


def exported(config, model, folder):
    dcp.save(model.state_dict(), checkpoint_id=folder / "step", no_dist=True)
    export = CheckpointExport.of(installed.meta_model(config).config, folder / "step", folder / "export")
    export.begin()
    export.write()
    assert export.finish()
    return export.folder


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.slow
def test_logits_equal_those_of_transformers_after_loading_and_after_export(tmp_path, float32_experts, name):
    config = configured(source := save_model(tmp_path / name, name))
    model = titan_model(config)
    before = (titan_logits(model) - reference_logits(source)).abs().max()
    for tensor in (weights := model.state_dict()).values():
        tensor.add_(torch.randn_like(tensor), alpha=0.03)
    model.load_state_dict(weights)
    folder = exported(config, model, tmp_path)
    after = (titan_logits(model) - reference_logits(folder)).abs().max()
    print(f"{name}: {before:.1e} after loading, {after:.1e} after export")
    assert before < 1e-4 and after < 1e-4
    assert torch.equal(titan_logits(titan_model(configured(folder))), titan_logits(model)), "an export can be continued"


def test_export_keeps_tokens_templates_and_generation_settings(tmp_path):
    config = configured(source := save_model(tmp_path / "source", "qwen3"))
    exported(config, model := titan_model(config), tmp_path)
    folder = exported(config, model, tmp_path)  # replaces the first one
    for name in ("generation_config.json", "tokenizer_config.json", "tokenizer.json"):
        assert json.loads((folder / name).read_text()) == json.loads((source / name).read_text()), name
    assert transformers.AutoTokenizer.from_pretrained(folder).chat_template == published.TEMPLATES
    written = json.loads((folder / "config.json").read_text())
    assert (written["bos_token_id"], written["eos_token_id"], written["tie_word_embeddings"]) == (257, [256, 257], True)
    assert "lm_head.weight" not in json.loads((folder / INDEX).read_text())["weight_map"]


def quantize(name, tensor):
    """Return random quantized tensors to replace one of an expert's weights, and the weight that they encode."""
    if name.endswith(".weight"):
        codes = (tensor * 4).to(torch.float8_e4m3fn)
        return {name: codes, f"{name}_scale_inv": torch.full((1, 1), 0.25)}, codes.float() / 4
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    experts, inputs, outputs = tensor.shape
    blocks = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
    scales = torch.randint(120, 123, blocks.shape[:-1], dtype=torch.uint8)
    return {f"{name}_blocks": blocks, f"{name}_scales": scales}, convert_moe_packed_tensors(blocks, scales).float()


@pytest.mark.parametrize(("name", "method"), [("deepseek", "fp8"), ("gpt_oss", "mxfp4")])
def test_quantized_weights_are_dequantized(tmp_path, float32_experts, name, method):
    file = save_model(tmp_path, name) / "model.safetensors"
    plain, stored = {key: tensor.clone() for key, tensor in load_file(file).items()}, {}
    for key, tensor in plain.items():
        is_expert = ".experts." in key and not key.endswith("bias")
        parts, plain[key] = quantize(key, tensor) if is_expert else ({key: tensor}, tensor)
        stored |= parts
    save_file(plain, file, {"format": "pt"})
    expected = reference_logits(tmp_path)
    save_file(stored, file, {"format": "pt"})
    (tmp_path / INDEX).write_text(json.dumps({"weight_map": dict.fromkeys(stored, "model-1.safetensors")}))
    file.rename(tmp_path / "model-1.safetensors")
    edit_config(tmp_path, quantization_config={"quant_method": method})
    model = titan_model(config := configured(tmp_path))
    assert (titan_logits(model) - expected).abs().max() < 1e-4
    assert (reference_logits(exported(config, model, tmp_path)) - expected).abs().max() < 1e-4


@pytest.mark.parametrize("name", ["qwen3_moe", "deepseek", "gpt_oss"])
def test_experts_are_balanced_by_default(tmp_path, name):
    config = load_given(find(None, [f"torchtitan.model={save_model(tmp_path, name)}"])).config
    assert not lacks_balancing(installed.titan_options(config))


@pytest.mark.parametrize("name", ["llama_tied", "qwen3", "qwen3_moe", "deepseek", "gpt_oss"])
def test_training_from_scratch_initializes_every_weight_and_loads_none(tmp_path, name):
    (save_model(tmp_path, name) / "model.safetensors").unlink()
    installed.trainer().prepare(config := configured(tmp_path, "torchtitan.train_from_scratch=true"))
    assert first_weights(config) is None
    model = installed.titan_options(config).model.build().requires_grad_(False)
    for weight in model.parameters():
        weight.fill_(torch.nan)
    model.init_states()
    assert all(weight.isfinite().all() for weight in model.parameters())


@pytest.mark.parametrize(
    ("name", "field", "value"),
    [
        ("llama_tied", "model_type", "gpt2"),
        ("llama_tied", "architectures", ["LlamaForSequenceClassification"]),
        ("llama_tied", "hidden_act", "gelu"),
        ("llama_tied", "mlp_bias", True),
        ("llama_tied", "hidden_size", "64"),
        ("llama_tied", "intermediate_size", None),
        ("llama_tied", "num_key_value_heads", 3),
        ("llama_tied", "rope_scaling.type", "linear"),
        ("llama_tied", "quantization_config.quant_method", "gptq"),
        ("qwen3", "rope_scaling.rope_type", "yarn"),
        ("qwen3", "use_sliding_window", True),
        ("qwen3", "layer_types", ["full_attention", "sliding_attention"]),
        ("qwen3_moe", "num_experts_per_tok", 5),
        ("deepseek", "scoring_func", "softmax"),
        ("deepseek_yarn", "rope_parameters.mscale", 1.0),
        ("gpt_oss", "rope_parameters.attention_factor", 2.0),
        ("gpt_oss", "tie_word_embeddings", True),
    ],
)
def test_unsupported_field_is_refused_with_its_value(tmp_path, name, field, value):
    fields, (table, _, key) = published.SHAPE | MODELS[name], field.rpartition(".")
    fields |= {table: fields.get(table, {}) | {key: value}} if table else {key: value}
    (tmp_path / "config.json").write_text(json.dumps(fields))
    message = rf"torchtitan.model: {field} in config.json must .*, got {re.escape(json.dumps(value))}\.$"
    with pytest.raises(ConfigError, match=message):
        check(configured(tmp_path), files=False)
