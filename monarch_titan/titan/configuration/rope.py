"""RoPE's scaling as a name with flat options, as in TorchTitan 0.3 and 0.4. Since 0.5, it is an object."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace
from typing import Any

from monarch_titan.titan import moved_names

CLASSES = {"llama": "models.common.rope.Llama3ScalingConfig", "yarn": "models.common.rope.YaRNScalingConfig"}

FACTORS = {"llama": "scaling_factor", "yarn": "rope_factor"}
"""The flat names of each class's ``factor``."""

OWN = "own"
"""The name of a scaling that is a user's class."""


def scaling_of(rope: Any) -> tuple[str, Any]:
    """Return the name of a ``RoPE.Config``'s scaling, and an object with its flat options."""
    if not moved_names.since(5):
        return rope.scaling, rope
    for name, kind in CLASSES.items():
        if type(rope.scaling) is moved_names.imported(kind):
            options = dataclasses.asdict(rope.scaling)
            options[FACTORS[name]] = options.pop("factor")
            return name, SimpleNamespace(**options)
    return "none" if rope.scaling is None else OWN, None


def rope_arguments(*, dim: int, theta: float, scaling: str, **options: Any) -> dict[str, Any]:
    """Convert flat options to arguments of ``RoPE.Config``."""
    common = {"dim": dim, "theta": theta}
    if not moved_names.since(5):
        return {**common, "scaling": scaling, **options}
    if scaling == "none":
        return common
    factor = options.pop(FACTORS[scaling])
    return {**common, "scaling": moved_names.imported(CLASSES[scaling])(factor=factor, **options)}


def set_llama_factor(rope: Any, factor: float) -> None:
    """Set the factor of Llama's scaling in place. It does not affect another scaling."""
    if not moved_names.since(5):
        rope.scaling_factor = factor
    elif scaling_of(rope)[0] == "llama":
        rope.scaling = dataclasses.replace(rope.scaling, factor=factor)
