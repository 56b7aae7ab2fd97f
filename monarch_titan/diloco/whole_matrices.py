"""Gathers each sharded matrix on one rank of its replica with an all-to-all, and scatters it again.

The ranks undo one axis of the mesh at a time, with an all-to-all in the process group that this axis has already:

    4 matrices, sharded by FSDP (2) and tensor parallelism (2)     each rank has a quarter of all 4
    after FSDP's axis                                              a half of 2
    after the axis of tensor parallelism                           1 whole matrix

An axis that divides a stack, as expert parallelism does, needs no trade. Ranks that have the same shards, as with
HSDP, divide the matrices among them first. They broadcast their results, so that all of them have the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from monarch_titan.errors import ConfigError
from monarch_titan.rank.tensors import local


@dataclass(frozen=True, kw_only=True, slots=True)
class MeshAxis:
    """An axis of a mesh."""

    mesh: DeviceMesh
    index: int

    @property
    def size(self) -> int:
        return self.mesh.size(self.index)

    @property
    def rank(self) -> int:
        return self.mesh.get_local_rank(self.index)

    @property
    def group(self) -> dist.ProcessGroup:
        return self.mesh.get_group(self.index)


@dataclass(frozen=True, kw_only=True, slots=True)
class ShardAxis(MeshAxis):
    """An axis whose ranks have different parts of the same matrices."""

    dim: int
    """-2 if it divides the rows, and -1 for the columns."""
    length: int
    """The rows or columns that its ranks have together."""

    @property
    def chunk(self) -> int:
        """The rows or columns of its first rank. The last ranks may have fewer, or none."""
        return math.ceil(self.length / self.size)

    @property
    def own_length(self) -> int:
        return max(0, min(self.chunk, self.length - self.chunk * self.rank))

    def shares(self, count: int) -> list[int]:
        """Return the number of matrices that each of its ranks takes."""
        each, rest = divmod(count, self.size)
        return [each + (rank < rest) for rank in range(self.size)]

    def gather(self, stack: torch.Tensor) -> torch.Tensor:
        """Return this rank's share of the matrices in (count, rows, columns), with the parts of all its ranks."""
        shares = self.shares(len(stack))
        own = shares[self.rank]
        parts = self._all_to_all(_padded(stack, self.dim, self.chunk), shares, [own] * self.size)
        by_rank = parts.view(self.size, own, *parts.shape[1:])
        joined = by_rank.movedim(0, self.dim - 1).flatten(self.dim - 1, self.dim)
        return joined.narrow(self.dim, 0, self.length)

    def scatter(self, stack: torch.Tensor, count: int) -> torch.Tensor:
        """Undo ``gather`` of ``count`` matrices."""
        padded = _padded(stack, self.dim, self.size * self.chunk)
        by_rank = padded.unflatten(self.dim, (self.size, self.chunk)).movedim(self.dim - 1, 0)
        parts = self._all_to_all(by_rank.flatten(0, 1), [len(stack)] * self.size, self.shares(count))
        return parts.narrow(self.dim, 0, self.own_length)

    def _all_to_all(self, stack: torch.Tensor, sent: list[int], received: list[int]) -> torch.Tensor:
        result = stack.new_empty(sum(received), *stack.shape[1:])
        dist.all_to_all_single(result, stack.contiguous(), received, sent, group=self.group)
        return result


class ShardedAxes(NamedTuple):
    """The axes along which other ranks have a part of a parameter's matrices."""

    replicating: tuple[MeshAxis, ...] = ()
    sharding: tuple[ShardAxis, ...] = ()
    """In the order in which they are undone."""


def stack_shape(shape: Sequence[int], row_dim: int) -> tuple[int, int, int]:
    """Return the count, rows and columns of the matrices in a tensor. All after ``row_dim`` is one row."""
    return math.prod(shape[:row_dim]), shape[row_dim], math.prod(shape[row_dim + 1 :])


def axes_of(name: str, parameter: torch.Tensor, row_dim: int = -2) -> ShardedAxes:
    """Return the axes of a parameter, see ``stack_shape``. Raises ConfigError."""
    if not isinstance(parameter, DTensor):
        return ShardedAxes()
    mesh = parameter.device_mesh
    replicating = []
    sharding = []
    _, rows, columns = stack_shape(parameter.size(), row_dim)
    lengths = {-2: rows, -1: columns}
    # FSDP precedes tensor parallelism in the mesh, but divides its shards. Such a placement has a split factor.
    as_applied = sorted(enumerate(parameter.placements), key=lambda each: hasattr(each[1], "split_factor"))
    for index, placement in as_applied:
        if mesh.size(index) == 1:
            continue
        if (dim := getattr(placement, "dim", None)) is None:
            replicating.append(MeshAxis(mesh=mesh, index=index))
        elif (dim := dim - parameter.ndim - row_dim - 2) in lengths:  # -2 for the rows
            axis = ShardAxis(mesh=mesh, index=index, dim=dim, length=lengths[dim])
            lengths[dim] = axis.own_length
            sharding.append(axis)
    if stack_shape(local(parameter).shape, row_dim)[1:] != (lengths[-2], lengths[-1]):
        rule = f"be false, because {name} has an unknown sharding, {parameter.placements}"
        raise ConfigError.must("fault_tolerance.outer_optimizer.orthogonalize", rule, True)
    return ShardedAxes(tuple(replicating), tuple(reversed(sharding)))


def divide_work(
    change: Callable[[Sequence[torch.Tensor]], None], shards: Sequence[torch.Tensor], replicating: Sequence[MeshAxis]
) -> None:
    """Change contiguous shards in place. Each rank that has them calls ``change`` for its share, and gets the rest."""
    if not replicating:
        change(shards)
        return
    axis, *others = replicating
    divide_work(change, shards[axis.rank :: axis.size], others)
    for index, shard in enumerate(shards):
        if shard.numel():
            dist.broadcast(shard, group=axis.group, group_src=index % axis.size)


def map_whole(
    change: Callable[[torch.Tensor], torch.Tensor], shards: torch.Tensor, axes: Sequence[ShardAxis]
) -> torch.Tensor:
    """Return the shards of ``change(whole matrices)``. All ranks of the axes must call this together.

    Args:
        change: maps (count, rows, columns) to that shape. Only one rank calls it for each matrix.
        shards: this rank's part of each matrix, (count, rows, columns).
    """
    counts = []
    for axis in axes:
        if not len(shards):  # with more ranks than matrices, nothing is left for the ranks of the remaining axes
            break
        counts.append(len(shards))
        shards = axis.gather(shards)
    if len(shards):
        shards = change(shards)
    for axis, count in reversed(list(zip(axes, counts, strict=False))):
        shards = axis.scatter(shards, count)
    return shards


def _padded(stack: torch.Tensor, dim: int, length: int) -> torch.Tensor:
    if not (missing := length - stack.size(dim)):
        return stack
    return F.pad(stack, (0, missing) if dim == -1 else (0, 0, 0, missing))
