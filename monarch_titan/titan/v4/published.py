"""A published model in TorchTitan 0.4."""

from __future__ import annotations

from typing import Any

from torchtitan.models.common.activation import Sigmoid

from monarch_titan.titan.compat import FlavorParts
from monarch_titan.titan.hf.architecture import Architecture
from monarch_titan.titan.hf.published_model import Builder, resized


def model_config(template: Any, file: Architecture, *, seq_len: int, parallelism: Any, attn_backend: str) -> Any:
    """Return the model for a ``config.json``. ``template`` is any flavor of the module, built for ``parallelism``."""
    builder = Builder(
        parts=FlavorParts(f"torchtitan.models.{file.module}.flavors"),
        attn_backend=attn_backend,
        length={"max_context_length": seq_len},
        layer={"enable_sp": parallelism.enable_sequence_parallel},
        experts={"enable_ep": parallelism.expert_parallel_degree > 1},
        deepseek={"router_score_func": Sigmoid.Config()},
    )
    model = resized(template, file, builder)
    model.max_context_length, model.local_compile_regions = seq_len, []
    return model
