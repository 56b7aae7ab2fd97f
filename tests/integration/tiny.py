"""A model of a few thousand parameters, whose checkpoints are small enough to be kept beside the tests.

Only what the first release had is used here: it wrote ``released_run.tar.xz`` with this file.
The archives name this module, so it cannot move.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from torch import nn
from torchtitan.models.common import ComplexRoPE, Embedding, Linear, RMSNorm
from torchtitan.models.common.config_utils import make_ffn_config, make_gqa_config
from torchtitan.models.llama3.model import Llama3TransformerBlock

from monarch_titan.config_registry import llama3_debug_diloco
from monarch_titan.training.trainer import MonarchTrainer

WORDS = 264
"""What the byte tokenizer needs."""


def llama3() -> MonarchTrainer.Config:
    """One layer, eight numbers wide."""
    config = llama3_debug_diloco()
    config.torchtitan.module, config.torchtitan.config = __name__, "llama3"
    shrink(config.model_spec.model, layers=1, dim=8)
    return config


def shrink(model: Any, layers: int, dim: int, heads: int = 2) -> None:
    """Cut a Llama 3 down to this size."""
    init = {"weight": partial(nn.init.trunc_normal_, std=0.02), "bias": nn.init.zeros_}
    inner_attention = model.layers[0].attention.inner_attention

    def norm() -> RMSNorm.Config:
        return RMSNorm.Config(normalized_shape=dim, param_init={"weight": nn.init.ones_})

    def layer() -> Llama3TransformerBlock.Config:
        attention = make_gqa_config(
            dim=dim,
            n_heads=heads,
            wqkv_param_init=init,
            wo_param_init=init,
            inner_attention=replace(inner_attention),
            rope=ComplexRoPE.Config(dim=dim // heads, max_seq_len=1024),
        )
        feed_forward = make_ffn_config(dim=dim, hidden_dim=2 * dim, w1_param_init=init, w2w3_param_init=init)
        return Llama3TransformerBlock.Config(
            attention_norm=norm(), ffn_norm=norm(), attention=attention, feed_forward=feed_forward
        )

    model.dim, model.vocab_size = dim, WORDS
    model.tok_embeddings = Embedding.Config(num_embeddings=WORDS, embedding_dim=dim, param_init=init)
    model.norm, model.lm_head = norm(), Linear.Config(in_features=dim, out_features=WORDS, param_init=init)
    model.layers = [layer() for _ in range(layers)]
