"""What each replica has done when, over all starts in a folder, in bounded memory."""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from typing import Any

from monarch_titan.control import events
from monarch_titan.monitor.outliers import is_refused
from monarch_titan.monitor.replica_summary import ReplicaStatus
from monarch_titan.monitor.summary import RunSummary

MAX_TIMELINE_ENTRIES = 1000
"""Limit on each of: phases per replica, exchanges, quorums."""

LISTED_QUORUMS = 12
"""The newest quorums, whose members the page lists."""

PHASES = {
    ReplicaStatus.STARTING: "starting",
    ReplicaStatus.TRAINING: "training",
    ReplicaStatus.HEALING: "healing",
    ReplicaStatus.BEHIND: "healing",
    ReplicaStatus.WAITING: "finished",
    ReplicaStatus.FINISHED: "finished",
    ReplicaStatus.READY: "ready",
    ReplicaStatus.RESPAWNING: "away",
    ReplicaStatus.REALLOCATING: "away",
    ReplicaStatus.LOST: "away",
    ReplicaStatus.LEFT: "gone",
    ReplicaStatus.STOPPED: "gone",
}

PHASE_PRIORITY = ("away", "healing", "starting", "training", "ready", "finished", "gone")
"""Phases by descending priority, for merging them in a full timeline."""


@dataclass(slots=True)
class QuorumMembers:
    """The members of a quorum."""

    begin: float
    planned: int
    """The replicas that the run wanted then."""
    replicas: set[int] = field(default_factory=set)
    size: int = 0
    """Size of the quorum. Some members may not have reported it yet."""


class ReplicaTimeline:
    """Folds events into phases; times are epoch seconds. The summary must receive each event first."""

    def __init__(self) -> None:
        self.phases: dict[str, list[tuple[float, str]]] = defaultdict(list)
        """Name of a replica or spare -> start time and name of each phase, in order."""
        self.exchanges: deque[tuple[float, float, events.OuterStep]] = deque(maxlen=MAX_TIMELINE_ENTRIES)
        """Recent outer steps with their start times, and the seconds of waiting for peers before them."""
        self.quorums: dict[tuple[int, int], QuorumMembers] = {}
        """Recent quorums by the number of their start and their id."""
        self._starts = 0
        self._last_time = 0.0

    def __call__(self, event: events.Event, summary: RunSummary) -> None:
        match event:
            case events.RunStarted():  # the start before may have no end
                self._starts += 1
                for name in self.phases:
                    self._note(name, self._last_time, ReplicaStatus.STOPPED)
            case events.OuterStep():
                event = _mean_of(event)
                begin = event.time - event.seconds
                changes = self.phases[f"replica {event.replica}"]
                training = begin - changes[-1][0] if changes and changes[-1][1] == "training" else 0.0
                self.exchanges.append((begin, round(max(0.0, min(event.waiting_seconds, training)), 3), event))
            case events.SpareLeft():
                self._note(f"spare {event.spare}", event.time, ReplicaStatus.LEFT)
            case events.Quorum():
                members = self.quorums.setdefault(
                    (self._starts, event.quorum_id), QuorumMembers(event.time, summary.planned_replicas)
                )
                members.replicas.add(event.replica)
                members.size = max(members.size, event.participants)
                if len(self.quorums) > MAX_TIMELINE_ENTRIES:
                    del self.quorums[next(iter(self.quorums))]
        self._last_time = summary.last_time
        if (replica := summary.replicas.get(getattr(event, "replica", -1))) and not hasattr(event, "spare"):
            self._note(f"replica {replica.replica}", event.time, replica.state)
            return
        for number, each in summary.replicas.items():
            self._note(f"replica {number}", event.time, each.state)
        for number, state in summary.spares.items():
            self._note(f"spare {number}", event.time, state)

    def since(self, began: float) -> dict[str, Any]:
        """Return the page's data from an epoch time on, with the seconds since then."""

        def at(time: float) -> float:
            return round(max(0.0, time - began), 3)

        first_listed = len(self.quorums) - LISTED_QUORUMS
        rows = {name: _phases_since(changes, began) for name, changes in self.phases.items()}
        return {
            "phases": {name: [[at(time), phase] for time, phase in row] for name, row in rows.items() if row},
            "exchanges": [
                [
                    each.replica,
                    at(time),
                    round(each.seconds, 3),
                    each.committed,
                    each.outer_step,
                    waited,
                    is_refused(each),
                ]
                for time, waited, each in self.exchanges
                if each.time >= began
            ],
            "quorums": [
                [at(each.begin), sorted(each.replicas) if index >= first_listed else [], each.size, each.planned]
                for index, each in enumerate(self.quorums.values())
                if each.begin >= began
            ],
        }

    def _note(self, name: str, time: float, state: ReplicaStatus) -> None:
        phase = PHASES[state]
        changes = self.phases[name]
        if changes and changes[-1][1] == phase:
            return
        changes.append((time, phase))
        if len(changes) > MAX_TIMELINE_ENTRIES:
            self.phases[name] = _coarser(changes)


def _phases_since(changes: list[tuple[float, str]], began: float) -> list[tuple[float, str]]:
    """Return the phases that last beyond a time."""
    earlier = [change for change in changes if change[0] < began][-1:]
    return [change for change in earlier if change[1] != "gone"] + [each for each in changes if each[0] >= began]


def _mean_of(step: events.OuterStep) -> events.OuterStep:
    """Return an outer step with the mean times and bytes of all that its line stands for."""
    if not step.merged:
        return step
    count = 1 + step.merged
    seconds, waiting = round(step.seconds / count, 4), step.waiting_seconds / count
    return replace(step, seconds=seconds, waiting_seconds=waiting, bytes=step.bytes // count, merged=0)


def _coarser(changes: list[tuple[float, str]]) -> list[tuple[float, str]]:
    """Halve the number of phases, keeping the higher priority of each pair."""
    merged: list[tuple[float, str]] = []
    for at in range(0, len(changes), 2):
        phase = min((phase for _, phase in changes[at : at + 2]), key=PHASE_PRIORITY.index)
        if not merged or merged[-1][1] != phase:
            merged.append((changes[at][0], phase))
    return merged
