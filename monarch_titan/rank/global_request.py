"""Requests that one replica makes and all replicas apply together after an outer step."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist

from monarch_titan.rank.state_parts import StatePart, StateScope, attribute
from monarch_titan.rank.step_clock import StepClock

# Bit flags of an encoded request. 1 is added to mark the replica as present.
ENDS = 1
SAVES = 2
INTERRUPTS = 4
FINISHES = 8

# The bits above the flags hold ``steps_cut``, up to the largest integer that is exact in a float32.
STEP = 16
MAX_STEPS_CUT = 2**20 - 1


@dataclass(frozen=True, kw_only=True, slots=True)
class GlobalRequest:
    """The request of one replica, or the merged request of all replicas."""

    ends: bool = False
    """End training with a final checkpoint."""
    saves: bool = False
    """Write a checkpoint."""
    interrupts: bool = False
    """Whether the end was ordered from outside, rather than chosen by user code or due to the data."""
    finishes: bool = False
    """Whether a callback has asked for the end, so that the same command does not train on."""
    lr_factor: float = 0.0
    """New factor on the learning-rate schedule; 0 leaves it unchanged."""
    steps_cut: int = 0
    """Inner steps by which the window ends early. Merged, it is the value of the replica that trained furthest."""
    replicas: int = 1
    """The number that the run plans with. It is merged over the ranks, and travels in ``missed_steps.MemberWork``."""

    def encode(self) -> tuple[float, float]:
        """Return the request as two floats for an all-reduce. The first is never 0, which means an absent replica."""
        flags = ENDS * self.ends + SAVES * self.saves + INTERRUPTS * self.interrupts + FINISHES * self.finishes
        return 1.0 + flags + STEP * self.steps_cut, self.lr_factor

    @classmethod
    def merge(cls, codes: Iterable[tuple[float, float]]) -> GlobalRequest:
        """Merge encoded requests, which are zeros for absent replicas. The first learning-rate factor wins."""
        requests = [(round(code) - 1, factor) for code, factor in codes if code]
        return cls(
            ends=any(flags & ENDS for flags, _ in requests),
            saves=any(flags & SAVES for flags, _ in requests),
            interrupts=any(flags & INTERRUPTS for flags, _ in requests),
            finishes=any(flags & FINISHES for flags, _ in requests),
            lr_factor=next((factor for _, factor in requests if factor), 0.0),
            steps_cut=min((flags // STEP for flags, _ in requests), default=0),
        )

    def on_all_ranks(self, device: torch.device) -> GlobalRequest:
        """Merge the requests of this replica's ranks. All ranks must call this together."""
        values = [self.ends, self.saves, self.interrupts, self.finishes, self.lr_factor, self.replicas]
        fields = torch.tensor(values, dtype=torch.float32, device="cpu").to(device, non_blocking=True)
        if dist.get_world_size() > 1:
            dist.all_reduce(fields, dist.ReduceOp.MAX)
        *flags, lr_factor, replicas = fields.tolist()
        ends, saves, interrupts, finishes = map(bool, flags)
        merged = replace(self, ends=ends, saves=saves, interrupts=interrupts, finishes=finishes)
        return replace(merged, lr_factor=lr_factor, replicas=round(replicas))


class Requests:
    """The request of one rank, from when a user's code makes it until all replicas apply it to their clocks."""

    def __init__(self, clock: StepClock) -> None:
        self._clock = clock
        self._pending = self._submitted = GlobalRequest()
        self._has_finished = False

    def parts(self) -> list[StatePart]:
        return [
            attribute("request", StateScope.OWN_COPY, self, "_pending"),
            attribute("has_finished", StateScope.SHARED, self, "_has_finished"),
        ]

    @property
    def is_finished(self) -> bool:
        """Whether a callback has ended the run, or has asked for that after the last outer step of a stop."""
        return self._has_finished or self._pending.finishes

    def ask(self, **fields: Any) -> None:
        """Set fields of the pending request."""
        self._pending = replace(self._pending, **fields)

    def submit(self) -> GlobalRequest:
        """Return the pending request. It stays pending until ``apply``."""
        self._submitted = self._pending
        return self._submitted

    def apply(self, agreed: GlobalRequest) -> None:
        """Apply the merged request of all ranks and replicas, and clear ours unless it has changed since ``submit``."""
        if self._pending == self._submitted:
            self._pending = GlobalRequest()
        self._has_finished |= agreed.finishes
        if agreed.saves:
            self._clock.save_here()
        if agreed.ends:
            self._clock.end_here(interrupted=agreed.interrupts)
        if agreed.lr_factor:
            self._clock.set_lr_factor(agreed.lr_factor)
