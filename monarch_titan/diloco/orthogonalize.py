"""``fault_tolerance.outer_optimizer.orthogonalize``: equal singular values in the matrices of a pseudo-gradient.

A few directions dominate a replica's update, and the outer momentum overshoots in those. Each replica therefore
replaces every matrix D of its pseudo-gradient by

    R + max(0, 1 - kept) * D

    R = gain * s * U          U is D with singular values near 1, and s = <U, D> / <U, U> brings it nearest to D
    kept = <R, D> / <D, D>    the share of D that is still in R

The second term matters if D has a low rank, as in a wide model early in its training. R then shrinks the directions in
which the window has made its progress, so that the outer step would undo most of the window.

R is IsoLoCo's idea (https://github.com/shoroi/isoloco), which applies it to the sum. Before the sum, replicas stay
equal even if their GPUs round matrix products differently. The result is proportional to D, so it keeps D's weight.

GPUs compute and send bfloat16, as TorchTitan's Muon does. CPUs use float32, which is faster on most of them.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.diloco.whole_matrices import ShardedAxes, axes_of, divide_work, map_whole, stack_shape
from monarch_titan.quorum.outliers.rule import OVERFLOW
from monarch_titan.rank.tensors import PIECE, largest_element, rank_count
from monarch_titan.titan.model.matrices import FusedLayout, orthogonal

ROUNDING = 1.01
"""Covers the conversion to bfloat16."""


@dataclass(frozen=True, kw_only=True, slots=True)
class MatrixKind:
    """The facts that matrices must share to be stacked."""

    rows: int
    columns: int
    fused: FusedLayout | None
    axes: ShardedAxes

    @property
    def shapes(self) -> list[tuple[int, int]]:
        """The rows and columns of each matrix that one weight holds: one matrix, unless the weight is fused."""
        return self.fused.shapes(self.rows * self.columns) if self.fused else [(self.rows, self.columns)]

    @property
    def per_rank(self) -> int:
        """The number of whole matrices that a rank has at once."""
        return max(1, PIECE // (self.rows * self.columns))

    def stack_of(self, shard: torch.Tensor) -> torch.Tensor:
        """Return a view of a parameter's shard, as (count, rows, columns)."""
        return shard.view(stack_shape(shard.shape, _row_dim(self.fused)))


def kinds_of(
    parameters: Sequence[tuple[str, torch.Tensor]], matrices: Mapping[str, FusedLayout | None]
) -> dict[MatrixKind, list[int]]:
    """Return the indices of the parameters of each kind. ``matrices`` is the result of ``block_matrices``."""
    kinds: dict[MatrixKind, list[int]] = {}
    for index, (name, parameter) in enumerate(parameters):
        if name in matrices and parameter.numel():
            row_dim = _row_dim(matrices[name])
            _, rows, columns = stack_shape(parameter.shape, row_dim)
            kind = MatrixKind(rows=rows, columns=columns, fused=matrices[name], axes=axes_of(name, parameter, row_dim))
            kinds.setdefault(kind, []).append(index)
    return kinds


class Orthogonalizer:
    """Changes the pseudo-gradient of one fragment.

    Args:
        parameters: those of the fragment, with their canonical names.
        matrices: see ``kinds_of``.
    """

    def __init__(
        self,
        parameters: Sequence[tuple[str, torch.Tensor]],
        matrices: Mapping[str, FusedLayout | None],
        gain: float,
    ) -> None:
        self._kinds = kinds_of(parameters, matrices)
        self._gain = gain
        self._device = torch.device(upstream.accelerator() or "cpu")  # also if the parameters are offloaded
        self._dtype = torch.float32 if self._device.type == "cpu" else torch.bfloat16
        self._largest = torch.zeros(3)
        """During ``apply``: its limit, and the largest magnitudes in this rank's matrices before and after."""

    def apply(self, shards: Sequence[torch.Tensor], limit: float) -> float:
        """Change each parameter's pseudo-gradient in place. All ranks of the replica must call this together.

        Args:
            limit: the largest magnitude in the replica's pseudo-gradient, by an earlier measurement.

        Returns:
            The ``limit`` for ``SumBuffer.sum``. If the values were damaged, it is one that no sum can meet.
        """
        self._largest = torch.zeros(3, dtype=torch.float32, device=self._device)
        self._largest[0].fill_(limit)
        for kind, indices in self._kinds.items():
            parts = [part for index in indices for part in kind.stack_of(shards[index]).unbind()]
            divide_work(functools.partial(self._change, kind), parts, kind.axes.replicating)
        if rank_count() > 1:
            dist.all_reduce(self._largest, dist.ReduceOp.MAX)
        limit, before, after = self._largest.tolist()
        # A bit that has flipped since that measurement dominates its matrix, and the result too. If the new limit
        # followed that result, the damage would pass the check of the sum and reach all replicas.
        if not before <= ROUNDING * limit:
            return -OVERFLOW
        return max(limit, after)

    def _change(self, kind: MatrixKind, parts: Sequence[torch.Tensor]) -> None:
        change_whole = functools.partial(self._change_whole, kind.fused)
        count = kind.per_rank * math.prod(axis.size for axis in kind.axes.sharding)
        for start in range(0, len(parts), count):
            together = list(parts[start : start + count])
            stack = torch.stack(together).to(self._device, self._dtype)
            stack = map_whole(change_whole, stack, kind.axes.sharding)
            for part, result in zip(together, stack, strict=True):
                part.copy_(result)

    def _change_whole(self, fused: FusedLayout | None, matrices: torch.Tensor) -> torch.Tensor:
        self._note_largest(1, matrices)
        if fused is None:
            matrices = equalized(matrices, self._gain)
        else:
            matrices = matrices.contiguous()
            for rows in fused.split(matrices):
                projections = rows.reshape(len(matrices), -1, fused.columns)
                rows.copy_(equalized(projections, self._gain).reshape(rows.shape))
        self._note_largest(2, matrices)
        return matrices

    def _note_largest(self, index: int, matrices: torch.Tensor) -> None:
        self._largest[index].clamp_(min=largest_element([matrices]))


def equalized(matrices: torch.Tensor, gain: float) -> torch.Tensor:
    """Apply the module's formula to each matrix of (count, rows, columns)."""
    direction = orthogonal(matrices)
    overlap = (direction * matrices).sum((1, 2), keepdim=True, dtype=torch.float32)
    square = direction.square().sum((1, 2), keepdim=True, dtype=torch.float32)
    norm = torch.linalg.vector_norm(matrices, dim=(1, 2), keepdim=True, dtype=torch.float32)
    scale = gain * _ratio(overlap, square)
    kept = _ratio(scale, norm) * _ratio(overlap, norm)
    return direction.mul_(scale).addcmul_(matrices, (1 - kept).clamp(min=0))


def _ratio(part: torch.Tensor, whole: torch.Tensor) -> torch.Tensor:
    return part / whole.where(whole > 0, 1.0)  # a replica without a weight has only zeros


def _row_dim(fused: FusedLayout | None) -> int:
    return fused.row_dim if fused else -2
