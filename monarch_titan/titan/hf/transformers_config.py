"""The ``config.json`` with which ``transformers`` builds the same model as TorchTitan."""

from __future__ import annotations

import logging
from typing import Any

from monarch_titan.installation.stock import is_experiment
from monarch_titan.titan import moved_names
from monarch_titan.titan.compat import owner
from monarch_titan.titan.configuration.rope import scaling_of
from monarch_titan.titan.hf.architecture import FIXED, FULL, SLIDING
from monarch_titan.titan.hf.backend import describe_backend, is_backend

logger = logging.getLogger(__name__)

SWIGLU_LIMIT = "models.common.activation.ClampedSwiGLU.swiglu_limit"

LLAMA_POSITIONS = 131_072
"""Context length of all published models with Llama's RoPE scaling (from 8,192; factor 8 in Llama 3.1, 32 in 3.2)."""


def try_describe(model: Any) -> dict[str, Any] | None:
    """Call ``describe``, but return None for a custom model that has a known class name and different modules."""
    try:
        return describe(model)
    except (AttributeError, LookupError, TypeError, ValueError):
        logger.exception("cannot derive a transformers configuration from the model")
        return None


def describe(model: Any) -> dict[str, Any] | None:
    """Return the ``config.json`` of a TorchTitan model, or None if ``transformers`` has no such model."""
    if is_backend(model):
        return describe_backend(model)
    describers = {
        "Llama3Model": _llama,
        "Qwen3Model": _qwen,
        "DeepSeekV3Model": _deepseek,
        "GptOssModel": _gpt_oss,
    }
    # An experiment derives a class that trains in another way, and computes the same.
    bases = getattr(owner(type(model)), "__mro__", ())
    make = describers.get(next((base.__name__ for base in bases if not is_experiment(base.__module__)), ""))
    return None if make is None else make(model)


def class_name(config: Any) -> str:
    """Return the name of the class that a configuration builds. LoRA derives a class from each configuration's."""
    return getattr(owner(type(config)), "__name__", "")


def _common(model: Any, kind: str, architecture: str) -> dict[str, Any]:
    layer = model.layers[0]
    return {
        "architectures": [architecture],
        "model_type": kind,
        "vocab_size": model.vocab_size,
        "hidden_size": model.dim,
        "num_hidden_layers": len(model.layers),
        "num_attention_heads": layer.attention.n_heads,
        "rms_norm_eps": model.norm.eps,
        "tie_word_embeddings": model.enable_weight_tying,
        "max_position_embeddings": _context_length(layer.attention.rope),
        "hidden_act": "silu",
        **_rope(layer.attention),
    }


def _context_length(rope: Any) -> int:
    """Return the model's context length. TorchTitan's own only covers the training sequences."""
    trained = rope.max_seq_len if hasattr(rope, "max_seq_len") else rope.max_context_length
    kind, options = scaling_of(rope)
    if kind == "yarn":
        return max(trained, int(options.rope_factor * options.original_seq_len))
    return max(trained, LLAMA_POSITIONS) if kind == "llama" else trained


def _rope(attention: Any) -> dict[str, Any]:
    kind, rope = scaling_of(attention.rope)
    scaling: dict[str, Any] | None = None
    if kind == "llama":
        scaling = {
            "rope_type": "llama3",
            "factor": rope.scaling_factor,
            "low_freq_factor": rope.low_freq_factor,
            "high_freq_factor": rope.high_freq_factor,
            "original_max_position_embeddings": rope.original_max_position_embeddings,
        }
    elif kind == "yarn":
        scaling = {
            "rope_type": "yarn",
            "factor": rope.rope_factor,
            "beta_fast": rope.beta_fast,
            "beta_slow": rope.beta_slow,
            "original_max_position_embeddings": rope.original_seq_len,
            "truncate": rope.truncate,
        }
        if hasattr(attention, "mscale"):  # without these, transformers scales only the rotary part of DeepSeek's heads
            scaling |= {"mscale": attention.mscale, "mscale_all_dim": attention.mscale}
    return {"rope_theta": float(attention.rope.theta), "rope_scaling": scaling}


def _grouped_attention(model: Any) -> dict[str, Any]:
    attention = model.layers[0].attention
    return {
        "num_key_value_heads": attention.n_kv_heads or attention.n_heads,
        "head_dim": attention.head_dim or attention.dim // attention.n_heads,
    }


def moe_of(layer: Any) -> Any:
    """Return a layer's mixture of experts, or None. It is ``moe`` in TorchTitan 0.3 and ``feed_forward`` in 0.4."""
    feed_forward = getattr(layer, "feed_forward", None)
    return feed_forward if hasattr(feed_forward, "router") else getattr(layer, "moe", None)


def has_sigmoid(router: Any) -> bool:
    score = router.score_func
    name = score if isinstance(score, str) else class_name(score)
    return name.lower() == "sigmoid"


def swiglu_of(moe: Any) -> Any:
    """Return the module of gpt-oss's experts that has the attribute ``SWIGLU_LIMIT``."""
    return getattr(moe.routed_experts, "inner_experts", None) or moe.routed_experts.activation_fn


def _expert_width(moe: Any) -> int:
    experts = moe.routed_experts
    return experts.inner_experts.hidden_dim if hasattr(experts, "inner_experts") else experts.w2.in_features


def _llama(model: Any) -> dict[str, Any]:
    return {
        **_common(model, "llama", "LlamaForCausalLM"),
        **_grouped_attention(model),
        "intermediate_size": model.layers[0].feed_forward.w2.in_features,
    }


def _qwen(model: Any) -> dict[str, Any]:
    indices = [index for index, layer in enumerate(model.layers) if moe_of(layer) is None]
    dense = {"intermediate_size": model.layers[indices[0]].feed_forward.w2.in_features} if indices else {}
    if (moe := next(filter(None, map(moe_of, model.layers)), None)) is None:
        return {**_common(model, "qwen3", "Qwen3ForCausalLM"), **_grouped_attention(model), **dense}
    router = moe.router
    return {
        **_common(model, "qwen3_moe", "Qwen3MoeForCausalLM"),
        **_grouped_attention(model),
        **dense,
        "mlp_only_layers": indices,
        "moe_intermediate_size": _expert_width(moe),
        "num_experts": router.num_experts,
        "num_experts_per_tok": router.top_k,
        "norm_topk_prob": router.route_norm,
    }


def _deepseek(model: Any) -> dict[str, Any] | None:
    experts = [layer for layer in model.layers if moe_of(layer) is not None]
    dense = [layer for layer in model.layers if moe_of(layer) is None]
    attention = model.layers[0].attention
    moe = moe_of(experts[0])
    if not has_sigmoid(moe.router):
        return None  # with softmax it is DeepSeek-V2's router, which has no bias to balance the load
    width = _expert_width(moe)
    shared = moe.shared_experts.w2.in_features if moe.shared_experts is not None else 0
    return {
        **FIXED["deepseek_v3"],  # vLLM and llama.cpp read the kind of router
        **_common(model, "deepseek_v3", "DeepseekV3ForCausalLM"),
        "num_key_value_heads": attention.n_heads,
        "q_lora_rank": attention.q_lora_rank or None,
        "kv_lora_rank": attention.kv_lora_rank,
        "qk_nope_head_dim": attention.qk_nope_head_dim,
        "qk_rope_head_dim": attention.qk_rope_head_dim,
        "v_head_dim": attention.v_head_dim,
        "intermediate_size": dense[0].feed_forward.w2.in_features if dense else width,
        "first_k_dense_replace": len(dense),
        "moe_intermediate_size": width,
        "n_routed_experts": moe.router.num_experts,
        "n_shared_experts": shared // width,
        "num_experts_per_tok": moe.router.top_k,
        "n_group": getattr(moe.router, "num_expert_groups", None) or 1,
        "topk_group": getattr(moe.router, "num_limited_groups", None) or 1,
        "norm_topk_prob": moe.router.route_norm,
        "routed_scaling_factor": moe.router.route_scale,
    }


def _gpt_oss(model: Any) -> dict[str, Any]:
    attention = model.layers[0].attention
    moe = moe_of(model.layers[0])
    windows = [layer.attention.sliding_window_size for layer in model.layers]
    return {
        **_common(model, "gpt_oss", "GptOssForCausalLM"),
        "num_key_value_heads": attention.n_kv_heads,
        "head_dim": attention.head_dim,
        "intermediate_size": _expert_width(moe),
        "num_local_experts": moe.router.num_experts,
        "num_experts_per_tok": moe.router.top_k,
        "swiglu_limit": getattr(swiglu_of(moe), moved_names.attribute(SWIGLU_LIMIT)),
        "sliding_window": next(filter(None, windows), 128),
        "layer_types": [SLIDING if window else FULL for window in windows],
    }
