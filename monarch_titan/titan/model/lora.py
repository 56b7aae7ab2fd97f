"""``[torchtitan.lora]``: TorchTitan's LoRA adapters on the linear layers of a model's blocks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import torch
from torchtitan.models.common.decoder_sharding import dense_param_placement, spmd
from torchtitan.models.common.linear import Linear
from torchtitan.models.common.moe import MoE

from monarch_titan.errors import ConfigError, did_you_mean
from monarch_titan.options.given import at_least, positive, require
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.titan.model.trained_model import adapter_scales
from monarch_titan.titan.user_code.inspection import InspectionFailed, inspecting
from monarch_titan.titan.user_code.tree import deep_copy

OPTION = "torchtitan.lora"


def _layers(model: Any) -> list[str]:
    """Return the linear layers of the blocks. A router's gate is too small to need an adapter."""
    names = (name for name, *_ in model.traverse(Linear.Config, recurse=True))
    return [name for name in names if name.startswith("layers.") and ".router." not in name]


def _target(layer: str) -> str:
    return layer.rpartition(".")[2]


def _replicated_targets(options: TitanOptions) -> set[str]:
    """Return the targets that tensor parallelism would not shard. TorchTitan's LoRA refuses them even on one rank."""
    model = deep_copy(options.model)
    if hasattr(model, "update_from_config"):  # it adds the sharding in TorchTitan 0.3
        with contextlib.suppress(InspectionFailed), inspecting():  # building the model reports the same error
            model.update_from_config(config=options.config)
    layers = set(_layers(model))
    linears = model.traverse(Linear.Config, recurse=True)
    return {_target(name) for name, linear, *_ in linears if name in layers and not _takes_adapter(linear)}


def _takes_adapter(linear: Any) -> bool:
    if linear.sharding_config is None or getattr(linear, "num_linears", 1) > 1:
        return True
    sharding = linear.sharding_config.state_shardings.get("weight")
    return sharding is None or sharding in [dense_param_placement(tp=spmd.S(dim)) for dim in (0, 1)]


def with_lora(options: TitanOptions, model: Any, add: Callable[[Any, int, float, list[str]], Any]) -> Any:
    """Return the configuration of a model, or a duplicate with the adapters that the options ask for.

    Args:
        add: gets the duplicate, the rank, alpha and the names of the layers.
    """
    lora = options.config.torchtitan.lora
    if not lora.rank or adapter_scales(model):
        return model
    targets = lora.targets or set(map(_target, _layers(model))) - _replicated_targets(options)
    layers = [name for name in _layers(model) if _target(name) in targets]
    return add(deep_copy(model), lora.rank, lora.alpha or 2.0 * lora.rank, layers)


def freeze_routing_biases(model: torch.nn.Module) -> None:
    """Stop the balancing from moving the biases of a built model. TorchTitan 0.3 has no option for that."""
    for module in model.modules():
        if isinstance(module, MoE) and module.load_balance_coeff is not None:
            moe: Any = module
            moe.load_balance_coeff = 0.0
            moe.freeze_expert_bias = True  # the attribute of 0.4, which outer steps read


def check_lora(options: TitanOptions) -> None:
    """Raise ConfigError for LoRA options that are invalid or cannot be applied to this model."""
    lora = options.config.torchtitan.lora
    rank = f"{OPTION}.rank"
    at_least(0, lora, OPTION, "rank")
    if not lora.rank:
        require(lora.alpha is None and not lora.targets, rank, "be set with alpha or targets", 0)
        return
    if lora.alpha is not None:
        positive(lora, OPTION, "alpha")
    require(not adapter_scales(options.model), rank, "be 0 for a model that has adapters already", lora.rank)
    require(not options.quantized, rank, "be 0 for a model with low-precision layers", lora.rank)
    replicated = _replicated_targets(options)
    names = sorted(set(map(_target, _layers(options.model))) - replicated)
    require(bool(names), rank, "be 0 for a model without linear layers in its blocks", lora.rank)
    for target in (each for each in lora.targets if each not in names):
        if target in replicated:
            cause = f"it has no adapter for a layer that tensor parallelism replicates; there are: {', '.join(names)}."
            raise ConfigError.must(
                f"{OPTION}.targets", "name layers that TorchTitan can adapt", repr(target), cause=cause
            )
        hint = did_you_mean(target, names)
        raise ConfigError.must(f"{OPTION}.targets", "name linear layers of the blocks", repr(target), cause=hint)
