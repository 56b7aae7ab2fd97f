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
from monarch_titan.training.tensors import local

MIN_NUMEL = 2**18
"""Layers are joined until a bucket has this many elements. A smaller sum would take less time than its launch."""


class Bucket:
    """Parameters whose gradients are summed as one flat float32 tensor."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self.parameters = parameters
        self._sizes = [local(parameter).numel() for parameter in parameters]
        self.numel = sum(self._sizes)

    def gradients(self) -> list[torch.Tensor]:
        """Return the local shards of the gradients that exist."""
        return [local(each.grad) for each in self.parameters if each.grad is not None]

    def write(self, flat: torch.Tensor, weight: torch.Tensor) -> None:
        """Fill ``flat`` with the gradients times a weight. A missing gradient counts as 0."""
        for view, gradient in self._views(flat):
            if gradient is None:
                view.zero_()
            else:
                torch.mul(gradient.float(), weight, out=view.view(gradient.shape))

    def read(self, flat: torch.Tensor, weight: torch.Tensor) -> None:
        """Set the gradients to ``flat`` divided by a weight."""
        for view, gradient in self._views(flat):
            if gradient is not None:
                torch.div(view.view(gradient.shape), weight, out=gradient)

    def _views(self, flat: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor | None]]:
        for view, parameter in zip(flat.split(self._sizes), self.parameters, strict=True):
            yield view, None if parameter.grad is None else local(parameter.grad)


def divide(model_parts: Sequence[torch.nn.Module], parameters: Sequence[torch.Tensor]) -> list[Bucket]:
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
    return [Bucket([parameters[index] for index in sorted(indices)]) for indices in buckets]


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
