"""Configurations of small models for tests: a step takes milliseconds, all other options are those of a user's file.

The debug configurations that the package brings switch off what a test should meet: traces, checkpoints and the like.
"""

from __future__ import annotations

import functools
import time
from dataclasses import dataclass, fields, is_dataclass
from pathlib import Path
from typing import Any

from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.gpt_oss import config_registry as gpt_oss_models
from torchtitan.models.llama3 import config_registry as llama3_models
from torchtitan.models.qwen3.config_registry import qwen3_debugmodel, qwen3_moe_debug
from torchtitan.trainer import Trainer

from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER
from monarch_titan.training.trainer import MonarchTrainer, as_monarch
from tests.integration.tiny import shrink
from tests.support.in_trainers.faulty import FaultyDataLoader
from tests.support.in_trainers.networked import NetworkedTrainer, trained_by
from tests.support.in_trainers.registered import Constructed, Distilling, freezing

WIDTHS = {
    *("dim", "vocab_size", "num_embeddings", "embedding_dim", "in_features", "out_features", "normalized_shape"),
    *("head_dim", "kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim"),
}
"""What the parts of a model call their sizes."""
SMALLEST = 64
"""Less is a number of something, such as experts."""


def llama3() -> MonarchTrainer.Config:
    """One narrow layer."""
    return _trained(_shrunk(llama3_models.llama3_debugmodel()), "llama3")


def llama3_built_on_cue() -> MonarchTrainer.Config:
    """``llama3``, whose model is not built while a file ``said_slow`` exists."""
    config = _trained(_shrunk(llama3_models.llama3_debugmodel()), "llama3_built_on_cue")
    parallelize = config.model_spec.parallelize_fn

    def parallelize_on_cue(*arguments: Any, **keywords: Any) -> Any:
        deadline = time.monotonic() + 120
        while Path("said_slow").exists() and time.monotonic() < deadline:
            Path("building").touch()
            time.sleep(0.05)
        return parallelize(*arguments, **keywords)

    config.model_spec.parallelize_fn = parallelize_on_cue
    return config


def llama3_deeper() -> MonarchTrainer.Config:
    """Two layers, for a pipeline."""
    return _trained(_shrunk(llama3_models.llama3_debugmodel(), layers=2), "llama3_deeper")


def deepseek_v3() -> MonarchTrainer.Config:
    """A dense layer and one of experts."""
    return _trained(_narrow(_cut(deepseek_v3_debugmodel(), 2)), "deepseek_v3")


def plain_deepseek_v3() -> Trainer.Config:
    """The same with layers for a pipeline, and nothing of ours."""
    return _narrow(_cut(deepseek_v3_debugmodel(), 4))


def llama3_networked() -> NetworkedTrainer.Config:
    """``llama3``, each replica in a network namespace of its own."""
    return trained_by(NetworkedTrainer.Config, _trained(_shrunk(llama3_models.llama3_debugmodel()), "llama3_networked"))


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
    return trained_by(ContentTrainer.Config, _trained(_shrunk(llama3_models.llama3_debugmodel()), "llama3_content"))


def llama3_constructed() -> Constructed.Config:
    """``llama3``, by a subclass with TorchTitan's constructor."""
    return trained_by(Constructed.Config, _trained(_shrunk(llama3_models.llama3_debugmodel()), "llama3_constructed"))


def _with_frozen_embedding() -> Any:
    base = _shrunk(llama3_models.llama3_debugmodel())
    base.model_spec.parallelize_fn = functools.partial(freezing, base.model_spec.parallelize_fn)
    return base


def llama3_frozen_embedding() -> MonarchTrainer.Config:
    """``llama3`` with a frozen embedding."""
    return _trained(_with_frozen_embedding(), "llama3_frozen_embedding")


def llama3_distilling() -> MonarchTrainer.Config:
    """The same, by a subclass of TorchTitan's trainer that has state of its own."""
    return _trained(trained_by(Distilling.Config, _with_frozen_embedding()), "llama3_distilling")


def plain_llama3() -> Trainer.Config:
    """TorchTitan's Llama 3 with layers for a pipeline, and nothing of ours."""
    return _shrunk(llama3_models.llama3_debugmodel(), layers=4, heads=4)


def plain_llama3_ce_loss() -> Trainer.Config:
    """The same with the loss that schedules with parts of a backward pass need."""
    return _shrunk(llama3_models.llama3_debugmodel_ce_loss(), layers=4, heads=4)


def plain_llama3_varlen() -> Trainer.Config:
    """The same with attention of another kind."""
    return _shrunk(llama3_models.llama3_debugmodel_varlen_attn(), layers=4, heads=4)


def qwen3() -> Trainer.Config:
    """Two layers."""
    return _cut(qwen3_debugmodel(), 2)


def qwen3_moe() -> Trainer.Config:
    """Two layers of experts."""
    return _cut(qwen3_moe_debug(), 2)


def gpt_oss() -> Trainer.Config:
    """Two layers."""
    return _narrow(_cut(gpt_oss_models.gpt_oss_debugmodel(), 2))


def gpt_oss_flex() -> Trainer.Config:
    """``gpt_oss`` with the attention that context parallelism needs."""
    return _narrow(_cut(gpt_oss_models.gpt_oss_debugmodel_flex(), 2))


def _shrunk(config: Trainer.Config, layers: int = 1, heads: int = 2) -> Trainer.Config:
    shrink(config.model_spec.model, layers=layers, dim=64, heads=heads)
    return config


def _cut(config: Any, layers: int) -> Any:
    config.model_spec.model.layers = config.model_spec.model.layers[:layers]
    return config


def _narrow(config: Any) -> Any:
    """Half as wide, with a quarter of the heads: their attention is wider than the model and takes most of a step."""
    model = config.model_spec.model
    _halve(model, set())
    for layer in model.layers:
        attention = layer.attention
        fused = getattr(attention, "qkv_linear", attention)
        for part in {id(part): part for part in (attention, fused)}.values():
            for heads in {"n_heads", "n_kv_heads"} & {field.name for field in fields(part)}:
                setattr(part, heads, getattr(part, heads) // 4)
        for name in {"wq", "wkv_b", "wqkv"} & {field.name for field in fields(fused)}:
            getattr(fused, name).out_features //= 4
        attention.wo.in_features //= 4
    return config


def _halve(part: Any, seen: set[int]) -> None:
    if isinstance(part, list):
        for each in part:
            _halve(each, seen)
    if not is_dataclass(part) or id(part) in seen:
        return
    seen.add(id(part))  # layers share some
    for field in fields(part):
        value = getattr(part, field.name)
        if field.name in WIDTHS and value >= SMALLEST:
            setattr(part, field.name, value // 2)
        elif field.name == "hidden_dim":  # of experts, which compute in bfloat16: on most CPUs that takes long
            part.hidden_dim = 64
        _halve(value, seen)


def _trained(base: Trainer.Config, name: str) -> MonarchTrainer.Config:
    config = as_monarch(base)
    config.torchtitan.module, config.torchtitan.config = __name__, name
    config.dataloader = FaultyDataLoader.Config()
    config.tokenizer, config.hf_assets_path = ByteTokenizer.Config(), BYTE_TOKENIZER
    config.validator.enable = False  # its data would have to be downloaded
    config.checkpoint = type(config.checkpoint)(enable=True)
    return config
