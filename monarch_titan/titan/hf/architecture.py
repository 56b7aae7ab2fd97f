"""Read a ``config.json`` of ``transformers``, and refuse the values that TorchTitan's models cannot express.

Omitted fields have the defaults of ``transformers``, except for sizes, which every published file states.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypedDict

from monarch_titan.options.given import require
from monarch_titan.titan.hf.hub import OPTION, read_table

MODULES = {
    "llama": "llama3",
    "qwen3": "qwen3",
    "qwen3_moe": "qwen3",
    "deepseek_v3": "deepseek_v3",
    "gpt_oss": "gpt_oss",
}
"""TorchTitan's module for each ``model_type``."""

_COMMON = {"hidden_act": "silu", "attention_bias": False, "attention_dropout": 0, "partial_rotary_factor": 1}
_ROUTER = {"scoring_func": "sigmoid", "topk_method": "noaux_tc", "moe_layer_freq": 1}

FIXED: dict[str, dict[str, Any]] = {
    "llama3": _COMMON | {"mlp_bias": False},
    "qwen3": _COMMON | {"use_sliding_window": False},
    "deepseek_v3": _COMMON | _ROUTER | {"rope_interleave": True, "tie_word_embeddings": False},
    "gpt_oss": _COMMON | {"attention_bias": True, "swiglu_alpha": 1.702, "tie_word_embeddings": False},
}
"""The fields for which a module supports only the default value."""

ROPE_TYPES = {"llama3": ["llama3"], "qwen3": [], "deepseek_v3": ["yarn"], "gpt_oss": ["yarn"]}
"""The kinds of scaled RoPE. YaRN also scales the attention scores, which TorchTitan's Llama and Qwen3 cannot do."""

GPT_OSS_ROPE = {"rope_type": "yarn", "factor": 32.0, "truncate": False, "original_max_position_embeddings": 4096}

QUANTIZATION = {"deepseek_v3": "fp8", "gpt_oss": "mxfp4"}
"""The ``quant_method`` that TorchTitan can dequantize while it loads the weights."""


# Limits of the values in config.json, far above any published model.
MAX_LAYERS = 1024
MAX_EXPERTS = 2**14
MAX_SIZE = 2**25  # for all other sizes


FULL = "full_attention"
SLIDING = "sliding_attention"


class ConfigFields:
    """An object of ``config.json``. Every method raises ConfigError with the field and its value."""

    def __init__(self, values: Mapping[str, Any], prefix: str = "") -> None:
        self.values = values
        self._prefix = prefix

    def get(self, name: str, default: Any = None) -> Any:
        return default if self.values.get(name) is None else self.values[name]

    def require(self, holds: bool, name: str, rule: str) -> None:
        require(holds, f"{OPTION}: {self._prefix}{name} in config.json", rule, self.values.get(name))

    def size(self, name: str, default: int | None = None, *, least: int = 1, most: int = MAX_SIZE) -> int:
        value = self.get(name, default)
        self.require(type(value) is int and value >= least, name, f"be an integer of at least {least}")
        self.require(value <= most, name, f"be at most {most}")
        return value

    def number(self, name: str, default: float | None = None) -> float:
        value = self.get(name, default)
        self.require(type(value) in (int, float) and 0 < value < math.inf, name, "be a number greater than 0")
        return float(value)

    def choice(self, name: str, default: Any, *others: Any) -> Any:
        value = self.get(name, default)
        allowed = [default, *others]
        self.require(value in allowed, name, f"be {' or '.join(map(json.dumps, allowed))} for TorchTitan's model")
        return value

    def table(self, name: str, default: Mapping[str, Any] | None = None) -> ConfigFields:
        values = self.get(name, default or {})
        self.require(isinstance(values, Mapping), name, "be an object")
        return ConfigFields(values, f"{name}.")


class AttentionHeads(TypedDict):
    """The sizes of grouped-query attention, as arguments of TorchTitan's functions."""

    n_heads: int
    n_kv_heads: int
    head_dim: int


class PublishedArchitecture(ConfigFields):
    """The ``config.json`` in a folder. Methods that return a dict use the names of TorchTitan's arguments."""

    def __init__(self, folder: Path) -> None:
        super().__init__(read_table(folder / "config.json"))
        self.kind: str = self.get("model_type")
        self.require(self.kind in list(MODULES), "model_type", f"be one of {', '.join(MODULES)}")
        causal = "ForCausalLM" in str(self.get("architectures", "ForCausalLM"))
        self.require(causal, "architectures", "name a causal language model")
        self.module = MODULES[self.kind]
        for name, value in FIXED[self.module].items():
            self.choice(name, value)
        self.dim = self.size("hidden_size")
        self.layers = self.size("num_hidden_layers", most=MAX_LAYERS)
        self.vocab_size = self.size("vocab_size")
        self.context = self.size("max_position_embeddings")
        self.eps = self.number("rms_norm_eps", 1e-5 if self.kind == "gpt_oss" else 1e-6)
        self.tied = bool(self.choice("tie_word_embeddings", False, True))
        self.windows = self._windows()
        """The sliding window of each layer, or None for full attention."""

    def heads(self) -> AttentionHeads:
        """Return the sizes of grouped-query attention."""
        heads = self.size("num_attention_heads")
        groups = self.size("num_key_value_heads", heads if self.kind == "llama" else None)
        self.require(heads % groups == 0, "num_key_value_heads", f"divide num_attention_heads ({heads})")
        width = self.size("head_dim", {"qwen3": 128, "gpt_oss": 64}.get(self.kind, self.dim // heads))
        return {"n_heads": heads, "n_kv_heads": groups, "head_dim": width}

    def experts(self) -> tuple[int, int]:
        """Return the number of routed experts in a layer, and the number that each token uses."""
        names = ("n_routed_experts", "num_local_experts", "num_experts")
        name = next((name for name in names if name in self.values), "num_local_experts")
        experts = self.size(name, most=MAX_EXPERTS)
        active = self.size("num_experts_per_tok")
        self.require(active <= experts, "num_experts_per_tok", f"be at most {name} ({experts})")
        return experts, active

    def rope(self) -> dict[str, Any]:
        """Return the options of RoPE, other than the context length."""
        rope, kind = self._rope()
        name = "qk_rope_head_dim" if self.kind == "deepseek_v3" else "head_dim"
        dim = self.heads()[name] if name == "head_dim" else self.size(name)
        self.require(dim % 2 == 0, name, "be even")
        rope.choice("partial_rotary_factor", 1)
        theta = rope.number("rope_theta", self.number("rope_theta", 150_000 if self.kind == "gpt_oss" else 10_000))
        options: dict[str, Any] = {"dim": dim, "theta": theta, "scaling": "none"}
        original = "original_max_position_embeddings"
        if kind == "llama3":
            options |= {"scaling": "llama", "scaling_factor": rope.number("factor"), original: rope.size(original)}
            options |= {name: rope.number(name) for name in ("low_freq_factor", "high_freq_factor")}
        elif kind == "yarn":
            rope.require(rope.number("factor") >= 1, "factor", "be at least 1")
            rope.choice("attention_factor", None)
            if self.kind == "gpt_oss":
                rope.choice("mscale_all_dim", None)
            options |= {
                "scaling": "yarn",
                "rope_factor": rope.number("factor"),
                "original_seq_len": rope.size(original, self.context),
                "beta_fast": rope.number("beta_fast", 32),
                "beta_slow": rope.number("beta_slow", 1),
                "truncate": rope.choice("truncate", True, False),
            }
        return options

    def mscale(self) -> float:
        """Return DeepSeek's coefficient of YaRN's attention scale. TorchTitan scales all dimensions of a head alike."""
        rope, kind = self._rope()
        if kind != "yarn":
            return 1.0
        scale = rope.number("mscale_all_dim")
        rope.require(rope.get("mscale") == scale, "mscale", f"equal mscale_all_dim ({scale}) for TorchTitan's model")
        return scale

    def is_quantized(self) -> bool:
        """Return whether the weights are quantized. Raises ConfigError if TorchTitan cannot dequantize them."""
        table = self.table("quantization_config")
        method = QUANTIZATION.get(self.kind)
        if table.values:
            rule = f'be "{method}"' if method else f"be absent: TorchTitan loads only unquantized {self.kind} weights"
            table.require(method is not None and table.get("quant_method") == method, "quant_method", rule)
            table.choice("weight_block_size", [128, 128])
        return bool(table.values)

    def _rope(self) -> tuple[ConfigFields, str]:
        """Return RoPE's table, which ``transformers`` 5 renamed, and the kind of scaling."""
        name = "rope_scaling" if self.get("rope_scaling") else "rope_parameters"
        rope = self.table(name, GPT_OSS_ROPE if self.kind == "gpt_oss" else None)
        key = "rope_type" if "rope_type" in rope.values else "type"
        return rope, rope.choice(key, "default", *ROPE_TYPES[self.module])

    def _windows(self) -> list[int | None]:
        kinds = [SLIDING, FULL] if self.kind == "gpt_oss" else [FULL]
        layers = self.get("layer_types", (kinds * self.layers)[: self.layers])
        valid = isinstance(layers, list) and len(layers) == self.layers and all(kind in kinds for kind in layers)
        self.require(valid, "layer_types", f"list {' or '.join(kinds)} for each of the {self.layers} layers")
        return [self.size("sliding_window", 128) if kind == SLIDING else None for kind in layers]
