"""How a trained model differs from TorchTitan's stock one: LoRA adapters, and a user's modules."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torchtitan.config import Configurable

from monarch_titan.installation.stock import has_released_name, is_stock_module
from monarch_titan.titan.compat import owner
from monarch_titan.titan.hf.safetensors_folder import DOWN, UP


def modules_of(model: Any) -> Iterator[tuple[str, Any, type]]:
    """Yield the name, the configuration and the class of each module."""
    for name, module, *_ in model.traverse(Configurable.Config, recurse=True):
        if isinstance(kind := owner(type(module)), type):
            yield name, module, kind


def adapter_scales(model: Any) -> dict[str, float]:
    """Return module -> scale for the LoRA adapters in a model's configuration."""
    lora = ((name, module) for name, module, kind in modules_of(model) if kind.__name__.startswith("LoRA"))
    return {
        name: module.alpha / module.rank
        for name, module in lora
        if hasattr(module, "alpha") and getattr(module, "rank", 0)
    }


def built_adapters(scales: Mapping[str, float]) -> dict[str, float]:
    """Add the names of built modules to ``adapter_scales``. TorchTitan 0.3 builds ``wk`` and ``wv`` from ``wkv``."""
    shared = {name.removesuffix("wkv"): scale for name, scale in scales.items() if name.endswith(".wkv")}
    return {parent + name: scale for parent, scale in shared.items() for name in ("wk", "wv")} | dict(scales)


def own_parts(model: Any) -> tuple[list[str], dict[str, float]]:
    """Return what only a program can add to a model's configuration: modules of its own classes, and its adapters."""
    return list(own_modules({name: (module, kind) for name, module, kind in modules_of(model)})), adapter_scales(model)


def own_modules(modules: Mapping[str, tuple[Any, type]]) -> Iterator[str]:
    for name, (_, kind) in modules.items():
        for base in kind.__mro__:
            if not (is_stock_module(base.__module__) or has_released_name(base.__module__)):
                yield f"{name or 'the model'} is a {base.__module__}.{base.__qualname__}, which transformers lacks"


def merge_adapters(
    tensors: Mapping[str, torch.Tensor], scales: Mapping[str, float], model: torch.nn.Module
) -> dict[str, torch.Tensor]:
    """Return the tensors of a checkpoint with each LoRA adapter among them added to its weights, in float32.

    Args:
        scales: the result of ``built_adapters``.
        model: on the meta device. Its ``state_dict`` gives each update the layout of the saved weight, which may be
            split into several tensors.
    """
    merged = dict(tensors)
    for name in [name.removesuffix(DOWN) for name in tensors if name.endswith(DOWN)]:
        down = merged.pop(name + DOWN).float()
        up = merged.pop(name + UP).float()
        experts = down.shape[:-2] if up.ndim > 2 else ()  # with "shared_outer", all experts have one up projection
        update = scales[name] * up.reshape(*experts, -1, down.shape[-2]) @ down
        for stored, delta in _as_stored(model, name, update).items():
            merged[stored] = merged[stored].float() + delta
    return merged


def _as_stored(model: torch.nn.Module, name: str, weight: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the entries of a state dict that one module's weight turns into."""
    if weight.is_meta:
        return {}
    module = model.get_submodule(name)
    layer = ".".join(name.split(".")[:2]) if "." in name else name
    original = module.weight
    assert isinstance(original, torch.nn.Parameter)
    module.weight = torch.nn.Parameter(weight.view(original.shape), requires_grad=False)
    try:
        state = model.get_submodule(layer).state_dict(prefix=f"{layer}.")
    finally:
        module.weight = original
    return {key: tensor for key, tensor in state.items() if not tensor.is_meta}
