"""Configurations of small models for tests: a step takes milliseconds, all other options are those of a user's file.

The debug configurations that the package brings switch off what a test should meet: traces, checkpoints and the like.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan.trainer import Trainer

from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER
from monarch_titan.training.trainer import MonarchTrainer, as_monarch
from tests.support import titan
from tests.support.in_trainers.faulty import FaultyDataLoader
from tests.support.in_trainers.networked import NetworkedTrainer, trained_by
from tests.support.in_trainers.registered import Constructed, Distilling, freezing
from tests.support.titan import around_sharding, debug_config, narrow


def llama3() -> MonarchTrainer.Config:
    """One narrow layer."""
    return _trained(_llama3(), "llama3")


def llama3_built_on_cue() -> MonarchTrainer.Config:
    """``llama3``, whose model is not built while a file ``said_slow`` exists."""
    config = _trained(_llama3(), "llama3_built_on_cue")

    def parallelize_on_cue(parallelize: Any, *arguments: Any, **keywords: Any) -> Any:
        deadline = time.monotonic() + 120
        while Path("said_slow").exists() and time.monotonic() < deadline:
            Path("building").touch()
            time.sleep(0.05)
        return parallelize(*arguments, **keywords)

    around_sharding(config, parallelize_on_cue)
    return config


def llama3_deeper() -> MonarchTrainer.Config:
    """Two layers, for a pipeline."""
    return _trained(_llama3(layers=2), "llama3_deeper")


def deepseek_v3() -> MonarchTrainer.Config:
    """A dense layer and one of experts, with the width of 128 that their dispatch in FP8 needs."""
    return _trained(narrow(debug_config("deepseek_v3", layers=2), divisor=2), "deepseek_v3")


def plain_deepseek_v3() -> Trainer.Config:
    """The same with layers for a pipeline, and nothing of ours."""
    return narrow(debug_config("deepseek_v3", layers=4), divisor=2)


def llama3_networked() -> NetworkedTrainer.Config:
    """``llama3``, each replica in a network namespace of its own."""
    return trained_by(NetworkedTrainer.Config, _trained(_llama3(), "llama3_networked"))


class ContentTrainer(MonarchTrainer):
    """Ends replica 1 after 13 steps. It does not call ``super()``, and must join its peers all the same."""

    @dataclass(kw_only=True, slots=True)
    class Config(MonarchTrainer.Config):
        pass

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        # Everyday names that the released trainers have left to their subclasses.
        self.end_at = self.interrupted = self.diverged = self._options = self._role = self._finite = "the user's"

    def should_continue_training(self) -> bool:
        return self.step < (13 if self.context.replica else self.config.training.steps)


def llama3_content() -> ContentTrainer.Config:
    """``llama3``, of which one replica has enough before the others."""
    return trained_by(ContentTrainer.Config, _trained(_llama3(), "llama3_content"))


def llama3_constructed() -> Constructed.Config:
    """``llama3``, by a subclass with TorchTitan's constructor."""
    return trained_by(Constructed.Config, _trained(_llama3(), "llama3_constructed"))


def _with_frozen_embedding() -> Any:
    base = _llama3()
    around_sharding(base, freezing)
    return base


def llama3_frozen_embedding() -> MonarchTrainer.Config:
    """``llama3`` with a frozen embedding."""
    return _trained(_with_frozen_embedding(), "llama3_frozen_embedding")


def llama3_distilling() -> MonarchTrainer.Config:
    """The same, by a subclass of TorchTitan's trainer that has state of its own."""
    return _trained(trained_by(Distilling.Config, _with_frozen_embedding()), "llama3_distilling")


def plain_llama3() -> Trainer.Config:
    """TorchTitan's Llama 3 with layers for a pipeline, and nothing of ours."""
    return _llama3(layers=4, heads=4)


def plain_llama3_ce_loss() -> Trainer.Config:
    """The same with the loss that schedules with parts of a backward pass need."""
    config = plain_llama3()
    config.loss = config.loss.loss_fn
    return config


def plain_llama3_varlen() -> Trainer.Config:
    """The same with attention of another kind."""
    return _llama3(layers=4, heads=4, attention="varlen")


def qwen3() -> Trainer.Config:
    """Two layers."""
    return debug_config("qwen3", layers=2)


def qwen3_moe() -> Trainer.Config:
    """Two layers of experts."""
    return debug_config("qwen3", "qwen3_moe_debug", layers=2)


def gpt_oss() -> Trainer.Config:
    """Two layers."""
    return narrow(debug_config("gpt_oss", layers=2))


def gpt_oss_flex() -> Trainer.Config:
    """``gpt_oss`` with the attention that context parallelism needs."""
    return narrow(debug_config("gpt_oss", "gpt_oss_debugmodel_flex", layers=2))


def _llama3(layers: int = 1, heads: int = 2, attention: str = "flex") -> Trainer.Config:
    config = debug_config(attention=attention)
    titan.shrink(titan.model_of(config), layers=layers, dim=64, heads=heads)
    config.loss.loss_fn.global_vocab_size = titan.WORDS
    return config


def _trained(base: Trainer.Config, name: str) -> MonarchTrainer.Config:
    config = as_monarch(base)
    config.torchtitan.module, config.torchtitan.config = __name__, name
    config.dataloader = FaultyDataLoader.Config()
    config.tokenizer, config.hf_assets_path = ByteTokenizer.Config(), BYTE_TOKENIZER
    if config.validator is not None:
        config.validator.enable = False  # its data would have to be downloaded
    titan.set_checkpoints(config)
    return config
