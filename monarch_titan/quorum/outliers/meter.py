"""Measures the statistics of a replica's window.

An inner step reads its gradients once more, and leaves a few numbers on the device. ``WindowMeter.stats`` reads the
weights and the inner optimizer once, sums one small table over the replica's ranks, and waits for the device.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from monarch_titan.quorum.outliers.rule import WindowStats
from monarch_titan.rank.tensors import largest_magnitude, local, rank_count, ranks_per_shard, total_norm
from monarch_titan.snapshots.serialization import is_plain

MOMENTA = ("exp_avg", "momentum_buffer")
"""Keys of the momentum in the state of Adam, Muon and SGD."""
SECOND_MOMENTS = ("exp_avg_sq",)
"""Keys of the second moment in Adam's state."""

HUGE = 1e38
"""Stands in for a statistic that has overflowed."""

MAX_STEP_FACTOR = 10.0


class StepLoss(NamedTuple):
    """The loss of an inner step, as far as the trainer tells it."""

    share: torch.Tensor | None = None
    """This rank's share of the loss. The shares of all ranks add up to the replica's mean."""
    tokens: torch.Tensor | float | None = None
    """The replica's tokens in the loss."""


class WeightDrift(NamedTuple):
    """The weights of a replica that trains apart from its peers."""

    distance: Callable[[], torch.Tensor]
    """Returns the largest distance of a local weight from its global value."""
    steps: int
    """Trained steps that lie between them."""
    has_gaps: bool = False
    """Whether the replica has skipped further steps."""
    is_edited: bool = False
    """Whether a user's code has edited a local weight."""


class WindowMeter:
    """Measures one rank's steps since the last outer step. All ranks of the replica call each method together.

    Args:
        optimizers: the inner optimizers.
        sync_steps: the most inner steps between a weight and its global value.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer], device: torch.device, sync_steps: int) -> None:
        self._optimizers = optimizers
        self._device = device
        self._ranks_per_shard = min(map(ranks_per_shard, self._parameters()), default=1)
        self._steps: list[tuple[StepLoss, torch.Tensor]] = []
        """The loss of each step, and the norm of this rank's gradients."""
        self._update_bounds: deque[torch.Tensor] = deque(maxlen=sync_steps)

    @property
    def steps(self) -> int:
        """Number of steps that are noted."""
        return len(self._steps)

    def note_step(self, loss: StepLoss, norm: torch.Tensor | None = None) -> None:
        """Note a step whose gradients are complete and not yet clipped. ``norm``: theirs, if it is known."""
        if norm is None:
            norm = total_norm(each.grad for each in self._parameters() if each.grad is not None)
        self._steps.append((loss, norm))
        self._update_bounds.append(self._step_update_bound())

    def forget(self, steps: int | None = None) -> None:
        """Drop the oldest steps, by default all."""
        del self._steps[:steps]

    def stats(self, drift: WeightDrift | None) -> WindowStats:
        """Return the statistics of the replica, which are the same on all its ranks."""
        state = [
            drift.distance() if drift else None,
            None if drift else largest_magnitude(self._parameters()),
            torch.stack([*self._update_bounds, self._step_update_bound()]).max() * (drift.steps if drift else 1),
            total_norm(self._state(MOMENTA)),
            total_norm(self._state(SECOND_MOMENTS), 1.0),
            float(drift.is_edited) if drift else None,
        ]
        table = self._from_all_ranks([*state, *(value for loss, norm in self._steps for value in (*loss, norm))])
        update, weight, update_bound, momentum, second_moments, edits = table[:, : len(state)].unbind(1)
        shares, tokens, norms = (table[:, len(state) + column :: 3] for column in range(3))
        losses = shares.sum(0).tolist()
        loss, loss_tokens = _highest_quarter(losses, tokens.amax(0).tolist())
        gradient_norms = (norms.square().sum(0) / self._ranks_per_shard).sqrt().tolist() or [0.0]
        if drift is None:
            whole_steps = 1
        elif drift.has_gaps:
            whole_steps = 0
        else:
            whole_steps = drift.steps
        stats = WindowStats(
            loss=max(loss, 0.0),
            gradient_norm=max(gradient_norms),
            optimizer_norm=math.sqrt(float((momentum.square() + second_moments).sum()) / self._ranks_per_shard),
            largest_update=float(update.max()),
            largest_weight=float(weight.max()),
            tokens=loss_tokens,
            whole_steps=whole_steps,
            update_bound=float(update_bound.max()),
            first_loss=max([0.0, *losses[:1]]),
            median_gradient_norm=statistics.median(gradient_norms),
            is_edited=float(edits.max()),
        )
        return WindowStats(*(min(value, HUGE) for value in stats))

    def _from_all_ranks(self, values: list[torch.Tensor | float | None]) -> torch.Tensor:
        """Return the numbers of all ranks as finite float64 of shape (ranks, values) on the CPU. None is 0."""
        table = torch.zeros(rank_count(), len(values), dtype=torch.float32, device=self._device)
        row = table[dist.get_rank() if len(table) > 1 else 0]
        for cell, value in zip(row, values, strict=True):
            if isinstance(value, torch.Tensor) and not value.is_cpu:
                cell.copy_(value.reshape(()))
            elif value is not None:  # a transfer from the host would wait for the device
                cell.fill_(float(value))
        if len(table) > 1:
            dist.all_reduce(table)
        return table.cpu().double().nan_to_num(HUGE, HUGE, -HUGE)

    def reset_optimizers(self, *, wholly: bool) -> None:
        """Clear the momentum, which points along a discarded window. ``wholly``: also the rest of Adam's state."""
        for tensor in self._state((*MOMENTA, *SECOND_MOMENTS, "step") if wholly else MOMENTA):
            tensor.zero_()

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _parameters(self) -> list[torch.Tensor]:
        return [parameter for group in self._groups() for parameter in group["params"]]

    def _state(self, keys: Sequence[str]) -> list[torch.Tensor]:
        values = (entry.get(key) for each in self._optimizers for entry in each.state.values() for key in keys)
        shards = (local(each) for each in values if isinstance(each, torch.Tensor))
        return [each for each in shards if is_plain(each) and each.is_floating_point() and each.element_size() > 1]

    def _step_update_bound(self) -> torch.Tensor:
        """Return the furthest that the next step can move a weight. With CUDA graphs, the rates are on the device."""
        bounds = (torch.as_tensor(group.get("lr", 0.0) * _step_factor(group)) for group in self._groups())
        return functools.reduce(torch.maximum, bounds, torch.tensor(0.0))


def _step_factor(group: dict[str, Any]) -> float:
    """Return the furthest that one optimizer step can move a weight, as a multiple of the learning rate.

    Adam's bound follows from the Cauchy-Schwarz inequality. An unknown optimizer gets 1.
    """
    if "dampening" in group:  # SGD, whose gradients are clipped at 1
        return 1 / max(1 - group.get("momentum", 0.0), 1 / MAX_STEP_FACTOR)
    first, second, *_ = (float(each or 0) for each in (*(group.get("betas") or ()), 0, 0))
    if first**2 >= second:
        return MAX_STEP_FACTOR if first else 1.0
    return min((1 - first) / math.sqrt((1 - second) * (1 - first**2 / second)), MAX_STEP_FACTOR)


def _highest_quarter(losses: list[float], tokens: list[float]) -> tuple[float, float]:
    """Return the mean loss of the quarter of the steps in which it was highest, and their tokens."""
    steps = sorted(zip(losses, tokens, strict=True), reverse=True)[: math.ceil(len(losses) / 4)]
    if total := sum(count for _, count in steps):
        return sum(loss * count for loss, count in steps) / total, total
    return (sum(loss for loss, _ in steps) / len(steps) if steps and not any(tokens) else 0.0), 0.0
