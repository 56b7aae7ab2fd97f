"""Presets: the hyperparameters of TorchTitan 0.3's configuration functions.

TorchTitan 0.4 dropped some of these functions and changed others. A file that names one trains with 0.3's values.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import Base
from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration.registry import nearest


@dataclass(frozen=True, kw_only=True, slots=True)
class FunctionPreset:
    """The values of one function. The defaults are TorchTitan 0.3's, and each table holds a section's options."""

    flavor: str = ""
    attn_backend: str = ""
    moe_comm_backend: str = ""
    assets: str = ""
    dataset: str = "c4_test"
    lr: float = 8e-4
    batch: int = 8
    seq_len: int = 2048
    steps: int = 10_000
    remat: str = "selective"
    compiled: tuple[str, ...] = ()
    chunked_loss: bool = True
    schedule: dict[str, Any] = field(default_factory=dict)
    parallelism: dict[str, Any] = field(default_factory=dict)
    metrics: dict[str, Any] = field(default_factory=dict)
    profiler: dict[str, Any] = field(default_factory=dict)
    checkpointer: dict[str, Any] = field(default_factory=dict)
    validator: dict[str, Any] = field(default_factory=dict)
    converters: dict[str, dict[str, Any]] = field(default_factory=dict)


INTERLEAVED = {"pipeline_parallel_schedule": "Interleaved1F1B"}
COSINE = {"warmup_steps": 2000, "decay_ratio": 0.8, "decay_type": "cosine", "min_lr_factor": 0.1}

DEBUG = FunctionPreset(
    flavor="debugmodel",
    steps=10,
    schedule={"warmup_steps": 2, "decay_ratio": 0.8},
    metrics={"log_freq": 1},
    checkpointer={"interval": 10, "last_save_model_only": False},
)
LLAMA_DEBUG = replace(DEBUG, parallelism=INTERLEAVED, validator={"freq": 5, "steps": 10})
LLAMA = FunctionPreset(
    dataset="c4",
    seq_len=8192,
    steps=1000,
    metrics={"enable_tensorboard": True},
    profiler={"enable_profiling": True, "profile_freq": 100},
    validator={"freq": 500, "steps": 1200},
)
LLAMA_LARGE = replace(LLAMA, remat="full", parallelism={"tensor_parallel_degree": 8})
DEEPSEEK = FunctionPreset(
    flavor="671B",
    assets="DeepSeek-V3.1-Base",
    dataset="c4",
    lr=2.2e-4,
    batch=4,
    seq_len=4096,
    compiled=("loss",),
    schedule=COSINE,
    parallelism=INTERLEAVED | {"expert_parallel_degree": 2},
)
QWEN = FunctionPreset(
    dataset="c4", batch=4, seq_len=4096, checkpointer={"last_save_model_only": False, "export_dtype": "float16"}
)
QWEN_SMALL = replace(QWEN, lr=3e-4, steps=10, schedule={"warmup_steps": 2}, metrics={"log_freq": 1})
QWEN_MOE_DEBUG = replace(QWEN_SMALL, flavor="debugmodel_moe", dataset="c4_test")
QWEN_LARGE = replace(QWEN, steps=3000, remat="full", schedule={"warmup_steps": 600})
GPT_OSS_DEBUG = replace(DEBUG, remat="none", validator=LLAMA_DEBUG.validator)
GPT_OSS = FunctionPreset(dataset="c4", batch=1, seq_len=8192, remat="full", schedule=COSINE)

PRESETS = {
    "llama3": {
        "llama3_debugmodel": LLAMA_DEBUG,
        "llama3_debugmodel_varlen_attn": replace(LLAMA_DEBUG, attn_backend="varlen"),
        "llama3_debugmodel_ce_loss": replace(LLAMA_DEBUG, chunked_loss=False),
        "llama3_debugmodel_float8": replace(LLAMA_DEBUG, converters={"float8_linear": {}}),
        "llama3_8b": replace(LLAMA, flavor="8B", assets="Llama-3.1-8B", lr=3e-4, batch=1),
        "llama3_70b": replace(LLAMA_LARGE, flavor="70B", assets="Llama-3.1-70B", lr=1.5e-4),
        "llama3_405b": replace(
            LLAMA_LARGE,
            flavor="405B",
            assets="Llama-3.1-405B",
            lr=8e-5,
            batch=2,
            steps=3000,
            compiled=("model", "loss"),
            schedule={"warmup_steps": 600},
            converters={"float8_linear": {"filter_fqns": ["lm_head"]}},
        ),
    },
    "deepseek_v3": {
        "deepseek_v3_debugmodel": DEBUG,
        "deepseek_v3_16b": replace(
            DEEPSEEK,
            flavor="16B",
            assets="deepseek-moe-16b-base",
            steps=1000,
            schedule=COSINE | {"warmup_steps": 200},
            parallelism=INTERLEAVED | {"expert_parallel_degree": 8},
            checkpointer={"interval": 10},
        ),
        "deepseek_v3_671b": DEEPSEEK,
        "deepseek_v3_671b_float8": replace(
            DEEPSEEK,
            converters={"float8_linear": {"filter_fqns": ["lm_head", "router.gate"]}, "float8_grouped_experts": {}},
        ),
    },
    "qwen3": {
        "qwen3_debugmodel": DEBUG,
        "qwen3_debugmodel_flex_flash": replace(DEBUG, attn_backend="flex_flash"),
        "qwen3_moe_debug": replace(QWEN_MOE_DEBUG, checkpointer=QWEN.checkpointer | {"interval": 10}),
        "qwen3_moe_deepep": replace(
            QWEN_MOE_DEBUG,
            moe_comm_backend="deepep",
            batch=2,
            seq_len=512,
            parallelism={"expert_parallel_degree": 4},
            checkpointer=QWEN.checkpointer | {"interval": 1000},
        ),
        "qwen3_0_6b": replace(QWEN_SMALL, flavor="0.6B", assets="Qwen3-0.6B"),
        "qwen3_1_7b": replace(
            QWEN,
            flavor="1.7B",
            assets="Qwen3-1.7B",
            steps=100,
            schedule={"warmup_steps": 20},
            checkpointer=QWEN.checkpointer | {"interval": 50},
        ),
        "qwen3_14b": replace(QWEN_LARGE, flavor="14B", assets="Qwen3-14B"),
        "qwen3_30b_a3b": replace(QWEN_LARGE, flavor="30B-A3B", assets="Qwen3-30B-A3B", batch=2),
        "qwen3_32b": replace(QWEN_LARGE, flavor="32B", assets="Qwen3-32B", batch=2),
    },
    "gpt_oss": {
        "gpt_oss_debugmodel": GPT_OSS_DEBUG,
        "gpt_oss_debugmodel_flex": replace(GPT_OSS_DEBUG, attn_backend="flex"),
        "gpt_oss_20b": replace(GPT_OSS, flavor="20b", assets="gpt-oss-20b"),
        "gpt_oss_120b": replace(GPT_OSS, flavor="120b", assets="gpt-oss-120b"),
    },
}
"""The functions by module. Those that consist of code, such as a chat format or LoRA, are left to 0.4's recipes."""


def short_name(module: str) -> str:
    """Return a module's name without the parts that TorchTitan 0.3 adds by itself."""
    return module.removeprefix("torchtitan.models.").removesuffix(".config_registry")


def preset_of(base: Base) -> FunctionPreset | None:
    """Return the preset that ``base`` names in 0.3's way, or None for any other module.

    Raises ConfigError if the module has no such function here.
    """
    if base.model:
        return FunctionPreset()  # a published model has the same defaults in every version
    module = short_name(base.module)
    if module not in PRESETS:
        return None
    if base.config and base.config not in PRESETS[module]:
        raise ConfigError.about(
            "torchtitan.config",
            f"{module} has no function {base.config!r} on {moved_names.release().name}, whose own are in the "
            f'module "torchtitan_recipes.tests.models.{module}"{nearest(base.config, PRESETS[module])}',
        )
    preset = PRESETS[module].get(base.config, FunctionPreset())
    if base.flavor:
        return replace(preset, flavor=base.flavor, attn_backend="", moe_comm_backend="", converters={})
    return preset


def defaults_of_0_3(base: Base) -> FunctionPreset | None:
    """Return the defaults of the checkpointer and the validator, which a configuration lacks while they are off."""
    if short_name(base.module) == "monarch_titan":
        return FunctionPreset(validator=LLAMA_DEBUG.validator if base.config.startswith("llama3") else {})
    return preset_of(base)
