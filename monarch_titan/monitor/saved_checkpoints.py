"""The complete checkpoints of a run, folded from the parts that its replicas report."""

from __future__ import annotations

from dataclasses import dataclass

from monarch_titan.control import events

MAX_CHECKPOINTS = 1000
"""Number of complete checkpoints above which the older half is thinned out."""

MAX_INCOMPLETE = 16
"""Number of steps whose missing parts are awaited. The part of a replica that died never arrives."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SavedCheckpoint:
    """A complete checkpoint."""

    step: int
    time: float
    """Epoch seconds of its last part or, if its parts are unknown, of the run's return to it."""
    cost: str = ""
    """Size, duration and pause as text; empty if its parts are unknown."""

    def __str__(self) -> str:
        return f"checkpoint of step {self.step} saved: {self.cost}"


class SavedCheckpoints:
    """Folds the events of one run into its checkpoints, in bounded memory."""

    def __init__(self) -> None:
        self.complete: list[SavedCheckpoint] = []
        """In ascending order of the steps. A long run has the recent ones and a sample of the others."""
        self._parts: dict[int, dict[int, events.CheckpointSaved]] = {}
        """Incomplete step -> replica -> its part."""

    @property
    def newest(self) -> SavedCheckpoint | None:
        return self.complete[-1] if self.complete else None

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.CheckpointSaved() if self.newest is None or event.step >= self.newest.step:
                self._add_part(event)
            case events.Resumed() | events.Restarted(source="checkpoint"):
                self._parts.clear()
                self.complete = [each for each in self.complete if each.step <= event.step]
                if event.step > (self.newest.step if self.newest else 0):
                    self.complete.append(SavedCheckpoint(step=event.step, time=event.time))
            case events.Restarted():  # parts of the steps that are now repeated do not fit the new ones
                self._parts = {step: parts for step, parts in self._parts.items() if step <= event.step}

    def _add_part(self, event: events.CheckpointSaved) -> None:
        self._parts.setdefault(event.step, {})[event.replica] = event
        parts = list(self._parts[event.step].values())
        if len(parts) < max(part.members for part in parts):
            if len(self._parts) > MAX_INCOMPLETE:
                del self._parts[min(self._parts)]
            return
        del self._parts[event.step]
        if self.newest is not None and self.newest.step == event.step:
            self.complete.pop()
        self.complete.append(SavedCheckpoint(step=event.step, time=event.time, cost=_cost(parts)))
        if len(self.complete) > MAX_CHECKPOINTS:
            half = MAX_CHECKPOINTS // 2
            older = {each.step: each for each in self.complete[:half]}
            self.complete[:half] = [older[step] for step in thinned(list(older))]


def _cost(parts: list[events.CheckpointSaved]) -> str:
    """Describe the total size and the longest times, because replicas save in parallel."""
    size = sum(part.bytes for part in parts)
    amount = f"{size / 2**30:,.1f} GiB" if size >= 2**30 else f"{size / 2**20:.1f} MiB"
    seconds = max(part.seconds for part in parts)
    paused = max(part.paused_seconds for part in parts)
    return f"{amount} in {seconds:.1f} s, training paused for {paused:.1f} s"


def thinned(steps: list[int]) -> list[int]:
    """Keep about half of some ascending steps, evenly spread, and the last one.

    Keeping every second one would empty the run's beginning after a few calls.
    """
    # A power of two, so that each interval consists of whole intervals of earlier calls.
    width = 2 ** ((steps[-1] - steps[0]) * 2 // len(steps)).bit_length()
    return list({step // width: step for step in steps}.values())
