"""Compares the gradients of a model's compiled blocks with the uncompiled ones.

Each tensor and each expert is judged alone. The loss, the norm and the direction of the whole gradient stay right if
a kernel spoils one expert, and so does the comparison of replicas, which have the same kernels.

The norm of a difference may be 10% of the gradient's, or 30% with FP8 layers. The test misses a smaller or rarer error,
one that needs other shapes, and one in FlexAttention, which is always compiled.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from monarch_titan.gpu_check.report import CheckFinding
from monarch_titan.titan import installed

FILE = "gradients.pt"

LIMIT = 0.1
FLOAT8_LIMIT = 0.3
"""The largest norm of a difference, relative to that of the uncompiled gradient, with bf16 and with FP8 layers."""

SHOWN_NAMES = 3


def save_gradients(model: torch.nn.Module, folder: Path) -> None:
    """Write the gradients of a model's blocks to a folder. All ranks call this."""
    writes = torch.distributed.get_rank() == 0
    gradients = {}
    for name, parameter in model.named_parameters():
        if name.startswith("layers."):
            gradient: Any = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            whole = gradient.full_tensor() if isinstance(gradient, DTensor) else gradient
            if writes:
                gradients[installed.trainer().canonical_fqn(name)] = whole.bfloat16().cpu()
    if writes:
        torch.save(gradients, folder / FILE)


def take_gradients(folder: Path) -> dict[str, torch.Tensor]:
    """Read and delete the file of ``save_gradients``, which can have more than 1 GB."""
    gradients = torch.load(folder / FILE)
    (folder / FILE).unlink()
    return gradients


def compare(
    model: str, compiled: Mapping[str, torch.Tensor], uncompiled: Mapping[str, torch.Tensor], limit: float
) -> CheckFinding:
    """Return the finding for the gradients of the same weights and the same batch."""
    expected = dict(_matrices(uncompiled))
    differences = {name: _difference(each, expected[name]) for name, each in _matrices(compiled)}
    worst_first = sorted(differences, key=differences.__getitem__, reverse=True)
    largest = differences[worst_first[0]]
    if wrong := [name for name in worst_first if differences[name] > limit]:
        names = ", ".join(f"{name} by {differences[name]:.0%}" for name in wrong[:SHOWN_NAMES])
        message = f"{len(wrong)} of {len(differences)} gradients differ from the uncompiled ones by over {limit:.0%}"
        message += f": {names}. Train with compile.enable=false"
    else:
        message = f"{len(differences)} gradients are within {largest:.1%} of the uncompiled ones"
    figures = {name: each if math.isfinite(each) else None for name, each in differences.items()}
    return CheckFinding(subject="compiled", message=f"{model}: {message}", wrong=bool(wrong), figures=figures)


def _matrices(gradients: Mapping[str, torch.Tensor]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield each gradient by its name, and those of stacked weights, such as experts, one by one."""
    for name, gradient in gradients.items():
        if gradient.ndim > 2:
            yield from _matrices({f"{name}[{index}]": each for index, each in enumerate(gradient)})
        else:
            yield name, gradient


def _difference(found: torch.Tensor, expected: torch.Tensor) -> float:
    """Return the relative norm of the difference. It is infinite if a value is not finite."""
    error = (found.double() - expected.double()).norm()
    relative = float(error / expected.double().norm()) if error else 0.0
    return math.inf if math.isnan(relative) else relative
