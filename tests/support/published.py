"""Small random models as ``transformers`` saves them, and their logits in either version of TorchTitan."""

from __future__ import annotations

import json
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from monarch_titan.titan import installed
from monarch_titan.titan.checks.weight_checks import check_weights
from tests.support.titan import by_release, logits

SHAPE = {
    "vocab_size": 264,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "rms_norm_eps": 1e-3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 512,
    "bos_token_id": 257,
    "eos_token_id": [256, 257],
}
SCALED = {"rope_theta": 500.0, "factor": 16.0, "original_max_position_embeddings": 32}
LLAMA_ROPE = SCALED | {"rope_type": "llama3", "low_freq_factor": 1.5, "high_freq_factor": 3.0}
YARN = SCALED | {"rope_type": "yarn", "beta_fast": 4.0, "beta_slow": 0.5}
EXPERTS = {"moe_intermediate_size": 32, "num_experts_per_tok": 2}
DEEPSEEK = EXPERTS | {
    "model_type": "deepseek_v3",
    "num_key_value_heads": 4,
    "n_routed_experts": 8,
    "first_k_dense_replace": 1,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 16,
    "qk_rope_head_dim": 8,
    "v_head_dim": 24,
    "q_lora_rank": None,
    "n_group": 1,
    "topk_group": 1,
}
GROUPED = {"q_lora_rank": 24, "n_group": 4, "topk_group": 2, "n_shared_experts": 2, "routed_scaling_factor": 1.5}
MODELS = {
    "llama_tied": {"model_type": "llama", "tie_word_embeddings": True},
    "llama_scaled": {"model_type": "llama", "head_dim": 32, "rope_parameters": LLAMA_ROPE},
    "qwen3": {"model_type": "qwen3", "head_dim": 32, "tie_word_embeddings": True},
    "qwen3_moe": EXPERTS | {"model_type": "qwen3_moe", "num_experts": 4, "norm_topk_prob": True},
    "qwen3_mixed": EXPERTS | {"model_type": "qwen3_moe", "num_experts": 4, "decoder_sparse_step": 2},
    "deepseek": DEEPSEEK | {"norm_topk_prob": False},
    "deepseek_yarn": DEEPSEEK | GROUPED | {"rope_parameters": YARN | {"mscale": 0.7, "mscale_all_dim": 0.7}},
    "gpt_oss": {
        "model_type": "gpt_oss",
        "head_dim": 32,
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
        "sliding_window": 8,
        "layer_types": ["full_attention", "sliding_attention"],
        "swiglu_limit": 1.0,
        "rope_parameters": YARN | {"truncate": False},
    },
}
"""Each differs from TorchTitan's flavors and from the defaults of ``transformers``, so an ignored field shows."""

TEMPLATES = {"default": "{% for m in messages %}\u00bb{{ m.content }}\n{% endfor %}", "tool_use": "{{ tools }}"}
TOKENS = torch.arange(48) * 37 % 256


def save_model(folder: Path, name: str) -> Path:
    """Save one of ``MODELS`` with a tokenizer of bytes that, like Qwen's, has no BOS token."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(**SHAPE | MODELS[name]))
    for key, tensor in model.state_dict().items():
        tensor.normal_(mean=float("norm" in key), std=0.1)
    model.generation_config.update(do_sample=True, temperature=0.6)
    model.save_pretrained(folder)
    library = Tokenizer(models.BPE({byte: i for i, byte in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    library.pre_tokenizer, library.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    library.add_special_tokens(["<end>", "<turn>"])
    settings = {"bos_token": None, "eos_token": "<end>", "chat_template": TEMPLATES}
    transformers.PreTrainedTokenizerFast(tokenizer_object=library, **settings).save_pretrained(folder)
    return folder


def edit_config(folder: Path, **fields) -> None:
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


@torch.no_grad()
def reference_logits(folder: Path, tokens: torch.Tensor = TOKENS) -> torch.Tensor:
    model, problems = transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True
    )
    assert not any(problems.values()), problems
    return model(tokens[None]).logits[0]


@torch.no_grad()
def titan_model(config, checkpoint: Path | None = None) -> torch.nn.Module:
    """Build TorchTitan's model in one process, with the published weights or those of a checkpoint."""
    installed.trainer().prepare(config)
    view = installed.checkpoint_format(installed.meta_model(config).config)
    model = view.model.build().eval()
    if checkpoint is not None:
        dcp.load(weights := model.state_dict(), checkpoint_id=checkpoint, no_dist=True)
    else:
        check_weights(config)
        weights = view.published(model.state_dict())
        dcp.load(
            weights,
            storage_reader=view.published_reader(installed.titan_options(config).checkpoint_options.initial_load_path),
            no_dist=True,
        )
        layout = by_release(
            {}, {"is_quantized_layout": installed.titan_options(config).checkpoint_options.initial_load_in_hf_quantized}
        )
        weights = view.adapter().from_hf(weights, **layout)
    model.load_state_dict(weights)
    return model


def titan_logits(model: torch.nn.Module, tokens: torch.Tensor = TOKENS) -> torch.Tensor:
    return logits(model, tokens)


def turns(*contents, system=None):
    """Return the messages of a chat in which user and assistant take turns."""
    messages = [{"role": ("user", "assistant")[number % 2], "content": each} for number, each in enumerate(contents)]
    return [{"role": "system", "content": system}, *messages] if system else messages
