"""How a trained model differs from TorchTitan's stock one: LoRA adapters, and modules of the user's own.

Checkpoints record this, because ``config.toml`` does not know what a program has changed in Python.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torchtitan.config import Configurable

from monarch_titan.titan.compat import owner
from monarch_titan.titan.safetensors_folder import DOWN, UP
from monarch_titan.titan.transformers_config import try_describe

RECORD = "trained_model"
"""The key among a checkpoint's options."""

STOCK_PACKAGES = frozenset({"torchtitan", "torch", "torchao", "monarch_titan", "abc", "builtins", "typing"})
"""Those whose modules compute what ``transformers`` does for the same weights."""


def _modules(model: Any) -> Iterator[tuple[str, Any, type]]:
    """Yield the name, the configuration and the class of each module."""
    for name, part, *_ in model.traverse(Configurable.Config, recurse=True):
        if isinstance(kind := owner(type(part)), type):
            yield name, part, kind


def model_record(model: Any) -> dict[str, Any]:
    """Return the entry of a checkpoint's options for a model's configuration.

    It has ``adapters``, module -> scale; ``own``, a module of the user's; and ``config``, from ``describe``.
    """
    adapters, own = {}, {}
    for name, part, kind in _modules(model):
        if kind.__name__.startswith("LoRA") and hasattr(part, "rank"):
            adapters[name] = part.alpha / part.rank
        foreign = [base for base in kind.__mro__ if base.__module__.partition(".")[0] not in STOCK_PACKAGES]
        if foreign and not own:
            own = {"module": name or "the model", "class": f"{foreign[0].__module__}.{foreign[0].__qualname__}"}
    return {RECORD: {"adapters": adapters, "own": own, "config": None if own else try_describe(model)}}


def merge_adapters(
    tensors: Mapping[str, torch.Tensor], scales: Mapping[str, float], model: torch.nn.Module
) -> dict[str, torch.Tensor]:
    """Return the tensors of a checkpoint with each LoRA adapter among them added to its weights.

    Args:
        scales: the ``adapters`` of ``model_record``.
        model: on the meta device. It stores an update as it stores the weight, which it may split into several.
    """
    merged = dict(tensors)
    for name in [name.removesuffix(DOWN) for name in tensors if name.endswith(DOWN)]:
        down, up = merged.pop(name + DOWN).float(), merged.pop(name + UP).float()
        update = scales[name] * up.reshape(*down.shape[:-2], -1, down.shape[-2]) @ down
        for stored, part in _as_stored(model, name, update).items():
            merged[stored] = (merged[stored].float() + part).to(merged[stored].dtype)
    return merged


def _as_stored(model: torch.nn.Module, name: str, weight: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the entries of a state dict that one module's weight turns into."""
    if weight.is_meta:
        return {}
    module, layer = model.get_submodule(name), ".".join(name.split(".")[:2]) if "." in name else name
    original = module.weight
    assert isinstance(original, torch.nn.Parameter)
    module.weight = torch.nn.Parameter(weight.view(original.shape), requires_grad=False)
    try:
        state = model.get_submodule(layer).state_dict(prefix=f"{layer}.")
    finally:
        module.weight = original
    return {key: tensor for key, tensor in state.items() if not tensor.is_meta}
