"""``tests/integration/tiny.py`` for TorchTitan 0.4: the model of the released runs."""

from __future__ import annotations

from torchtitan.models.common.rope import ComplexRoPE
from torchtitan.models.llama3.flavors import _build_llama3_layers

from monarch_titan.config_registry import llama3_debug_diloco


def llama3(hidden_dim=16):
    """One layer, eight numbers wide."""
    config = llama3_debug_diloco()
    config.torchtitan.module, config.torchtitan.config = __name__, "llama3"
    model = config.model
    rope = ComplexRoPE.Config(dim=4, max_context_length=model.max_context_length)
    model.layers = _build_llama3_layers(
        n_layers=1, dim=8, n_heads=2, hidden_dim=hidden_dim, rope=rope, attn_backend="flex", enable_sp=True
    )
    model.dim = model.tok_embeddings.embedding_dim = model.norm.normalized_shape = model.lm_head.in_features = 8
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = 264
    return config


def wider():
    """A model that the released runs do not fit."""
    return llama3(hidden_dim=24)
