"""Keeps the lines of a synchronous run's healthy steps out of ``events.jsonl``. Observers still get every event.

Each replica reports a quorum and an outer step in every step: 8.6 GB a month for 8 replicas. If nothing else has
happened, the file gets one ``outer_step`` line for each logged step, with the totals of the steps since the last one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from monarch_titan.control import events
from monarch_titan.control.events import Event, OuterStep, Quorum

ROUTINE = (
    events.Step,
    events.Metrics,
    events.Validation,
    events.ReplicaState,
    events.CheckpointUploaded,
)
"""The other events of a healthy run. Any event besides these is written after all that have come before it.

So a step with padding or with skipped batches has its own line, and merged steps have equal numbers of tokens.
"""

HELD_SECONDS = 60.0
"""The longest time between two lines of a replica, whatever ``metrics.log_freq`` is."""

TOTALS = ("seconds", "bytes", "training_seconds", "waiting_seconds")


def merged(steps: Sequence[OuterStep]) -> OuterStep:
    """Return the last of a replica's consecutive outer steps, with the totals of all."""
    totals: dict[str, Any] = {name: round(sum(getattr(step, name) for step in steps), 4) for name in TOTALS}
    count = sum(1 + step.merged for step in steps)
    return dataclasses.replace(steps[-1], merged=count - 1, **totals)


class HealthySteps:
    """Chooses the lines of one start.

    Args:
        log_interval: ``metrics.log_freq``. With 1, each event is a line.
    """

    def __init__(self, log_interval: int) -> None:
        self._interval = log_interval
        self._is_active = False
        self._quorums: dict[int, Quorum] = {}
        self._steps: dict[int, OuterStep] = {}
        """Replica -> its last outer step, if nothing has disturbed the run since."""
        self._held: dict[int, list[Quorum | OuterStep]] = {}
        self._readers: dict[int | None, int] = {}
        """Shard -> the last replica that has a line with it."""

    def lines_for(self, event: Event) -> list[Event]:
        """Return the events to write now."""
        if isinstance(event, events.RunStarted):
            self._is_active = event.method == "none" and self._interval > 1
        if not self._is_active or isinstance(event, ROUTINE):
            return [event]
        if isinstance(event, events.CheckpointSaved):  # a later start counts the hours up to that step
            return [*self._merge(event.replica), event]
        if isinstance(event, Quorum) and self._is_unchanged(event):
            self._held.setdefault(event.replica, []).append(event)
            return []
        if isinstance(event, OuterStep) and self._is_next(event):
            return self._hold(event)
        return self._after_change(event)

    def _hold(self, step: OuterStep) -> list[Event]:
        self._steps[step.replica] = step
        held = self._held.setdefault(step.replica, [])
        held.append(step)
        is_due = step.step % self._interval == 0 or step.time > held[0].time + HELD_SECONDS
        return self._merge(step.replica) if is_due else []

    def _merge(self, replica: int) -> list[Event]:
        steps = [each for each in self._held.pop(replica, ()) if isinstance(each, OuterStep)]
        return [merged(steps)] if steps else []

    def _after_change(self, event: Event) -> list[Event]:
        lines = [*self.release(), event]
        if isinstance(event, Quorum):
            self._quorums[event.replica] = event
            self._steps.pop(event.replica, None)
        elif isinstance(event, OuterStep) and event.committed:
            self._steps[event.replica] = event
            self._readers[event.shard] = event.replica
        else:  # readers take each replica's next outer step for the end of a failure or an outage
            self._quorums.clear()
            self._steps.clear()
        return lines

    def release(self) -> list[Event]:
        """Return the events that are held back, as they have come."""
        held: list[Event] = [event for own in self._held.values() for event in own]
        self._held = {}
        return sorted(held, key=lambda event: event.time)

    def _is_unchanged(self, quorum: Quorum) -> bool:
        last = self._quorums.get(quorum.replica)
        is_same = last is not None and (last.quorum_id, last.participants) == (quorum.quorum_id, quorum.participants)
        return is_same and not quorum.healing

    def _is_next(self, step: OuterStep) -> bool:
        last = self._steps.get(step.replica)
        if last is None or not (step.committed and step.contributed and last.contributed):
            return False
        taken, before = (each.step + each.repeated_steps for each in (step, last))
        follows = (taken, step.outer_step) == (before + 1, last.outer_step + 1)
        same = ("participants", "weight", "skipped_batches")  # the shard changes at each step while a peer is away
        is_reader = self._readers.get(step.shard) == step.replica
        return follows and is_reader and all(getattr(step, name) == getattr(last, name) for name in same)
