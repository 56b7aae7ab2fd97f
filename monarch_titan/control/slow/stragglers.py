"""Detects slow replicas, whether or not they end their windows early."""

from __future__ import annotations

import statistics

from monarch_titan.control.events import OuterStep, ReplicaSlow


class Stragglers:
    """Compares how long replicas train for the same outer step.

    Args:
        factor: multiple of its peers' median time that a replica must exceed in two consecutive outer steps. A single
            slow one may be due to compilation, a checkpoint or brief contention on the host.
    """

    def __init__(self, factor: float) -> None:
        self._factor = factor
        self._outer_step = 0
        self._seconds: dict[int, float] = {}
        self._contributed: set[int] = set()
        self._slow: dict[int, int] = {}
        """Replica -> outer steps in a row in which it was slow."""

    def take(self, event: OuterStep) -> list[ReplicaSlow]:
        """Add one replica's outer step. When a new outer step begins, return the stragglers of the previous one."""
        if not event.committed or event.outer_step < self._outer_step:
            return []
        stragglers = []
        if event.outer_step > self._outer_step:
            stragglers = self._compare()
            self._outer_step, self._seconds = event.outer_step, {}
            self._contributed.clear()
        share = event.weight if event.steps_cut and event.weight else 1.0
        self._seconds[event.replica] = round(event.training_seconds / share, 4)
        if event.contributed and event.weight == 1:
            self._contributed.add(event.replica)
        return stragglers

    def _compare(self) -> list[ReplicaSlow]:
        slow, stragglers = {}, []
        for replica, seconds in self._seconds.items():
            # A replica that arrived late and healed trained too long, and one that just restarted trained too briefly.
            # Neither is a baseline for its peers.
            peers = [self._seconds[peer] for peer in self._contributed if peer != replica]
            if not peers or seconds <= self._factor * (others := statistics.median(peers)):
                continue
            slow[replica] = self._slow.get(replica, 0) + 1
            if slow[replica] == 2:
                stragglers.append(
                    ReplicaSlow(replica=replica, outer_step=self._outer_step, seconds=seconds, others=round(others, 4))
                )
        self._slow = slow
        return stragglers
