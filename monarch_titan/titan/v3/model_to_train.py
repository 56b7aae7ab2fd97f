"""The model with the routers and the LoRA adapters that ``[torchtitan]`` asks for, in TorchTitan 0.3."""

from __future__ import annotations

from typing import Any

from torchtitan.components.lora import LoRAConverter

from monarch_titan.titan.model.lora import with_lora
from monarch_titan.titan.model.routing import with_routers
from monarch_titan.titan.v3 import routers
from monarch_titan.titan.v3.titan_options import titan_options


def model_to_train(config: Any) -> Any:
    options = titan_options(config)
    return with_lora(options, with_routers(options, routers), _add_lora)


def _add_lora(model: Any, rank: int, alpha: float, layers: list[str]) -> Any:
    """Return a model's configuration with adapters on some layers. The argument is changed."""
    names = sorted({layer.rpartition(".")[2] for layer in layers})
    return LoRAConverter.Config(rank=rank, alpha=alpha, target_modules=names).build().convert(model)
