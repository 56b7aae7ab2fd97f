"""Configurations of small models for tests: a step takes milliseconds, all other options are those of a user's file.

The debug configurations that the package brings switch off what a test should meet: traces, checkpoints and the like.
"""

from __future__ import annotations

from torchtitan.trainer import Trainer

from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER
from monarch_titan.training.trainer import MonarchTrainer, as_monarch
from tests.support import titan
from tests.support.in_trainers.faulty import FaultyDataLoader
from tests.support.titan import debug_config, narrow


def llama3() -> MonarchTrainer.Config:
    """One narrow layer."""
    return _trained(_llama3(), "llama3")


def llama3_deeper() -> MonarchTrainer.Config:
    """Two layers, for a pipeline."""
    return _trained(_llama3(layers=2), "llama3_deeper")


def deepseek_v3() -> MonarchTrainer.Config:
    """A dense layer and one of experts, with the width of 128 that their dispatch in FP8 needs."""
    return _trained(narrow(debug_config("deepseek_v3", layers=2), divisor=2), "deepseek_v3")


def plain_deepseek_v3() -> Trainer.Config:
    """The same with layers for a pipeline, and nothing of ours."""
    return narrow(debug_config("deepseek_v3", layers=4), divisor=2)


def plain_llama3() -> Trainer.Config:
    """TorchTitan's Llama 3 with layers for a pipeline, and nothing of ours."""
    return _llama3(layers=4, heads=4)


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
