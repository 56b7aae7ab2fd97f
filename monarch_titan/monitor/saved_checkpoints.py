"""The complete checkpoints of a run, folded from each replica's report of its own checkpoint."""

from __future__ import annotations

from dataclasses import dataclass

from monarch_titan.control import events

MAX_CHECKPOINTS = 1000
"""Number of complete checkpoints above which the older half is thinned out."""

MAX_INCOMPLETE = 16
"""Number of steps whose missing reports are awaited. The report of a replica that died never arrives."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SavedCheckpoint:
    """A complete checkpoint."""

    step: int
    time: float
    """Epoch seconds of the last replica's report or, without reports, of the run's return to this checkpoint."""
    cost: str = ""
    """Size, duration and pause as text; empty if the replicas' reports are unknown."""
    repeated_steps: int = 0
    """``OuterStep.repeated_steps`` at that time."""

    def __str__(self) -> str:
        return f"checkpoint of step {self.step} saved: {self.cost}"


class SavedCheckpoints:
    """Folds the events of one run into its checkpoints, in bounded memory."""

    def __init__(self) -> None:
        self.complete: list[SavedCheckpoint] = []
        """In ascending order of the steps. A long run has the recent ones and a sample of the others."""
        self._reports: dict[int, dict[int, events.CheckpointSaved]] = {}
        """Incomplete step -> replica -> its report."""
        self._repeated_steps = 0

    @property
    def newest(self) -> SavedCheckpoint | None:
        return self.complete[-1] if self.complete else None

    def __call__(self, event: events.Event) -> None:
        if isinstance(event, events.OuterStep | events.Resumed):
            self._repeated_steps = event.repeated_steps
        match event:
            case events.CheckpointSaved() if self.newest is None or event.step >= self.newest.step:
                self._add_report(event)
            case events.Resumed() | events.Restarted(source="checkpoint"):
                self._reports.clear()
                self.complete = [each for each in self.complete if each.step <= event.step]
                if event.step > (self.newest.step if self.newest else 0):
                    self._add(event.step, event.time)
            case events.Restarted():  # reports of the steps that are now repeated do not fit the new ones
                self._reports = {step: reports for step, reports in self._reports.items() if step <= event.step}

    def _add_report(self, event: events.CheckpointSaved) -> None:
        self._reports.setdefault(event.step, {})[event.replica] = event
        reports = list(self._reports[event.step].values())
        if len(reports) < max(report.members for report in reports):
            if len(self._reports) > MAX_INCOMPLETE:
                del self._reports[min(self._reports)]
            return
        del self._reports[event.step]
        if self.newest is not None and self.newest.step == event.step:
            self.complete.pop()
        self._add(event.step, event.time, _cost(reports))

    def _add(self, step: int, time: float, cost: str = "") -> None:
        self.complete.append(SavedCheckpoint(step=step, time=time, cost=cost, repeated_steps=self._repeated_steps))
        if len(self.complete) > MAX_CHECKPOINTS:
            half = MAX_CHECKPOINTS // 2
            older = {each.step: each for each in self.complete[:half]}
            self.complete[:half] = [older[step] for step in thinned(list(older))]


def _cost(reports: list[events.CheckpointSaved]) -> str:
    """Describe the total size and the longest times, because replicas save in parallel."""
    size = sum(report.bytes for report in reports)
    amount = f"{size / 2**30:,.1f} GiB" if size >= 2**30 else f"{size / 2**20:.1f} MiB"
    seconds = max(report.seconds for report in reports)
    paused = max(report.paused_seconds for report in reports)
    return f"{amount} in {seconds:.1f} s, training paused for {paused:.1f} s"


def thinned(steps: list[int]) -> list[int]:
    """Keep about half of some ascending steps, evenly spread, and the last one.

    Keeping every second one would empty the run's beginning after a few calls.
    """
    # A power of two, so that each interval consists of whole intervals of earlier calls.
    width = 2 ** ((steps[-1] - steps[0]) * 2 // len(steps)).bit_length()
    return list({step // width: step for step in steps}.values())
