"""Divides a rank's gradients into the buckets in which they are summed across replicas.

The buckets and their order follow from the model alone. So they are the same in all replicas, also in one that has
just started, whenever its gradients become complete.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import torch
from torch.distributed.fsdp import FSDPModule

from monarch_titan import upstream
from monarch_titan.rank.tensors import local
from monarch_titan.snapshots.serialization import is_plain

MIN_NUMEL = 2**18
"""Layers are joined until a bucket has this many elements. A smaller sum would take less time than its launch."""


class GradientBucket:
    """Parameters whose gradients are summed as one flat float32 tensor."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self.parameters = parameters
        self._sizes = [local(parameter).numel() for parameter in parameters]
        self.numel = sum(self._sizes)

    def gradients(self) -> list[torch.Tensor]:
        """Return the local shards of the gradients that exist, joined as far as possible."""
        return [gradient for _, gradient in self._runs() if gradient is not None]

    def write(self, flat: torch.Tensor, weight: torch.Tensor) -> None:
        """Fill ``flat`` with the gradients times a weight. A missing gradient counts as 0."""
        for view, gradient in self._views(flat):
            if gradient is None:
                view.zero_()
            else:
                torch.mul(gradient.float(), weight, out=view.view(gradient.shape))

    @property
    def can_hold_sum(self) -> bool:
        """Whether the gradients have a float32 number for each element."""
        shards = (each.grad if each.grad is None else local(each.grad) for each in self.parameters)
        return all(each is not None and is_plain(each) and each.dtype == torch.float32 for each in shards)

    def hold(self, flat: torch.Tensor) -> None:
        """Overwrite the gradients with ``flat``."""
        for view, gradient in self._views(flat):
            if gradient is not None:
                gradient.copy_(view.view(gradient.shape))

    def read(self, flat: torch.Tensor | None, weight: torch.Tensor) -> None:
        """Set the gradients to ``flat`` divided by a weight. None stands for the values that they ``hold``."""
        if flat is None:
            for gradient in self.gradients():
                gradient.div_(weight)
            return
        for view, gradient in self._views(flat):
            if gradient is not None:
                torch.div(view.view(gradient.shape), weight, out=gradient)

    def _views(self, flat: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor | None]]:
        runs = self._runs()
        return zip(flat.split([size for size, _ in runs]), (gradient for _, gradient in runs), strict=True)

    def _runs(self) -> list[tuple[int, torch.Tensor | None]]:
        """Return the size of each local gradient, and the gradient. Neighbours in memory become one flat tensor.

        FSDP's gradients are views of the result of one reduction. So a layer takes one launch, not one per parameter.
        """
        runs: list[tuple[int, torch.Tensor | None]] = []
        for size, parameter in zip(self._sizes, self.parameters, strict=True):
            gradient = None if parameter.grad is None else local(parameter.grad)
            if runs and _follows(gradient, *runs[-1]):
                runs[-1] = runs[-1][0] + size, runs[-1][1]
            else:
                runs.append((size, gradient))
        return [
            (size, first if first is None or first.numel() == size else first.as_strided((size,), (1,)))
            for size, first in runs
        ]


def _follows(gradient: torch.Tensor | None, size: int, first: torch.Tensor | None) -> bool:
    """Return whether a gradient lies right after the ``size`` elements that begin with ``first``."""
    if type(gradient) is not torch.Tensor or type(first) is not torch.Tensor:
        return False
    return bool(
        gradient.untyped_storage() is first.untyped_storage()
        and gradient.dtype == first.dtype
        and gradient.storage_offset() == first.storage_offset() + size
        and gradient.is_contiguous()
        and first.is_contiguous()
    )


def divide(model_parts: Sequence[torch.nn.Module], parameters: Sequence[torch.Tensor]) -> list[GradientBucket]:
    """Return the buckets of these of the model's parameters, from its last layer to its first.

    The last bucket holds only a remainder that is too small to be sent ahead, and may be empty. So the embedding is
    sent ahead too, and its sum overlaps with the checks after the backward pass.
    """
    buckets: list[list[int]] = [[]]
    numel = 0
    for layer in reversed(_layers(model_parts, parameters)):
        buckets[-1] += layer
        numel += sum(local(parameters[index]).numel() for index in layer)
        if numel >= MIN_NUMEL:
            buckets.append([])
            numel = 0
    return [GradientBucket([parameters[index] for index in sorted(indices)]) for indices in buckets]


def _layers(model_parts: Sequence[torch.nn.Module], parameters: Sequence[torch.Tensor]) -> list[list[int]]:
    """Return the indices of the parameters whose gradients FSDP completes together, in the order of the model.

    A module's own parameters come before those of the modules in it, because its backward pass ends after theirs.
    """
    places = {}
    for place, module in enumerate(module for model in model_parts for module in model.modules()):
        groups = upstream.FsdpGroup.of(module) if isinstance(module, FSDPModule) else []
        managed = [parameter for group in groups for _, _, parameter in group.parameters()]
        for parameter in (*managed, *module.parameters(recurse=False)):
            places.setdefault(id(parameter), place)
    layers = defaultdict(list)
    for index, parameter in enumerate(parameters):
        layers[places.get(id(parameter), 0)].append(index)
    return [layers[place] for place in sorted(layers)]
