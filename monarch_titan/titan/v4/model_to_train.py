"""The model with the routers and the LoRA adapters that ``[torchtitan]`` asks for, in TorchTitan 0.4."""

from __future__ import annotations

from typing import Any

from torchtitan.config.transform import LoRATransform
from torchtitan.models.common.moe import MoE

from monarch_titan.titan.model.lora import with_lora
from monarch_titan.titan.model.routing import with_routers
from monarch_titan.titan.v4 import routers
from monarch_titan.titan.v4.titan_options import titan_options


def model_to_train(config: Any) -> Any:
    options = titan_options(config)
    return with_lora(options, with_routers(options, routers), _add_lora)


def _add_lora(model: Any, rank: int, alpha: float, layers: list[str]) -> Any:
    """Return a model's configuration with adapters on some layers. The argument is changed."""
    for _, moe, *_ in model.traverse(MoE.Config, recurse=True):
        moe.freeze_expert_bias = True
    return LoRATransform(rank=rank, alpha=alpha, target_modules=layers).transform(model)
