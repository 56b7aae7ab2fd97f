"""Refuses the jobs that would succeed with a useless or a wrongly trained model."""

from __future__ import annotations

import importlib.util
from pathlib import Path

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import require
from monarch_titan.titan import installed
from monarch_titan.titan.checks.weight_checks import may_change_model
from monarch_titan.titan.configuration.registry import LOCAL_TEXT
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.hf.transformers_config import class_name
from monarch_titan.titan.model.model_size import parameter_counts
from monarch_titan.titan.rules.common_rules import uses_varlen
from monarch_titan.titan.user_code.inspection import InspectionFailed, builds_stock

FULL_SIZE = 10**8
"""Parameters from which a model has its full size, unless it is a debug flavor. The sample corpus has 11 MB."""


def has_flash_attention(version: int) -> bool:
    """Return whether FlashAttention 3 or 4 is installed."""
    try:  # a search for flash_attn.cute would import the package
        package = importlib.util.find_spec("flash_attn_interface" if version == 3 else "flash_attn")
    except ValueError:  # a user's code has put its own module into sys.modules
        return True
    if version == 3:
        return package is not None
    folders = (package and package.submodule_search_locations) or []
    return any(Path(folder, "cute").is_dir() for folder in folders)


def lacks_gradient_of_sinks(config: TrainerConfig) -> bool:
    """Return whether gpt-oss would train on GPUs with a kernel that lacks the gradient of its log-sum-exp."""
    options = installed.titan_options(config)
    if not (options.may_use_gpus and class_name(options.model) == "GptOssModel" and uses_varlen(options)):
        return False
    may_be_blackwell = (config.monarch.target_gpu or "B200").upper() == "B200"  # TorchTitan uses it only there
    return not (may_be_blackwell and has_flash_attention(4))


def check_attention(config: TrainerConfig) -> None:
    """Raise ConfigError if the attention sinks of gpt-oss would get no gradient."""
    rule = 'be "flex" for gpt-oss, whose sinks get their gradient from varlen only with FlashAttention 4 on Blackwell'
    require(not lacks_gradient_of_sinks(config), "torchtitan.attn_backend", rule, "varlen")


def check_new_run(config: TrainerConfig) -> None:
    """Raise ConfigError if a run without a checkpoint lacks its weights or its data."""
    _check_frozen_weights(config)
    _check_sample_corpus(config)


def _check_frozen_weights(config: TrainerConfig) -> None:
    base = config.torchtitan
    if (
        not base.lora.rank
        or installed.titan_options(config).initial_weights
        or (base.model and not base.train_from_scratch)
    ):
        return
    if not may_change_model(config):
        weights = "name trained ones in torchtitan.model or checkpoint.initial_load_path"
        raise ConfigError.must(
            "torchtitan.lora.rank", "be 0 if the frozen weights are random", f"{base.lora.rank}: {weights}"
        )


def _check_sample_corpus(config: TrainerConfig) -> None:
    options = installed.titan_options(config)
    data = options.data
    if data.name != LOCAL_TEXT or data.path or data.sources or not builds_stock(data.loader):
        return
    if "debugmodel" in options.model_name:  # Qwen3's with experts has 316 million parameters
        return
    try:
        parameters, _ = parameter_counts(installed.meta_model(config).whole)
    except InspectionFailed:
        return
    if parameters >= FULL_SIZE:
        rule = f"name the data for a model of {parameters / 1e6:,.0f} million parameters"
        value = "none: only a debug model trains on Python's standard library; set it, or pass --data"
        raise ConfigError.must("dataloader.dataset_path", rule, value)
