"""The package's debug models on a dataloader that misbehaves, for measuring what failures cost."""

from __future__ import annotations

from monarch_titan.config_registry import deepseek_v3_debug_diloco, llama3_debug_diloco
from monarch_titan.training.trainer import MonarchTrainer
from tests.support.in_trainers.faulty import FaultyDataLoader


def llama3() -> MonarchTrainer.Config:
    """A dense model."""
    return _faulty(llama3_debug_diloco(), "llama3")


def deepseek_v3() -> MonarchTrainer.Config:
    """A mixture of experts."""
    return _faulty(deepseek_v3_debug_diloco(), "deepseek_v3")


def _faulty(config: MonarchTrainer.Config, name: str) -> MonarchTrainer.Config:
    config.torchtitan.module, config.torchtitan.config = __name__, name
    config.dataloader = FaultyDataLoader.Config()
    return config
