"""Counts the trained tokens that have reached the global parameters."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from monarch_titan.control import events
from monarch_titan.monitor.step_totals import StepTotals


@dataclass(slots=True)
class _Window:
    """A replica's training since its last outer step."""

    tokens: dict[int, int] = field(default_factory=dict)
    """Logged step -> its tokens."""
    ended: int = 0
    """Inner step of the last committed outer step. Its ``Step`` event arrives after the ``OuterStep`` event."""
    contributed: bool = False
    """Whether the replica contributed to that outer step."""


class CommittedTokens:
    """Counts committed tokens from a run's events. A failed window counts only up to its restored copy."""

    def __init__(self) -> None:
        self.total = 0
        self._by_step = StepTotals()
        self._windows: dict[int, _Window] = {}
        self._failed: dict[int, _Window] = {}
        self._commits_every_step = False
        self._step_tokens = 0
        self._discarded: Counter[int] = Counter()
        """Replica -> discarded tokens that its next ``Step`` event includes, where gradients are averaged."""
        self._furthest = 0
        """The highest committed step."""
        self._repeated = 0
        """The last step that a restart of all replicas has undone. Steps up to it are not counted a second time."""

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.RunStarted():
                self.total = 0
                self._windows = {}
                self._failed = {}
                self._by_step = StepTotals()
                self._furthest = self._repeated = 0
                self._commits_every_step = event.method == "none"  # gradients are averaged in the step itself
                self._step_tokens = event.rank_tokens * event.ranks_per_replica
                self._discarded.clear()
            case events.OutlierFound(action="left out") if self._commits_every_step:  # a dropped step is not logged
                self._discarded[event.replica] += self._step_tokens
            case events.Resumed():
                self._by_step.start = event.step
            case events.Restarted():
                self._repeated = self._furthest if self._furthest > event.step else self._repeated
            case events.Step() if event.step > self._repeated:
                window = self._windows.setdefault(event.replica, _Window())
                if self._commits_every_step or (event.step <= window.ended and window.contributed):
                    self._commit(event.step, max(0, event.tokens - self._discarded.pop(event.replica, 0)))
                elif event.step > window.ended:
                    window.tokens[event.step] = event.tokens
            case events.OuterStep(committed=True):
                window = self._windows.get(event.replica, _Window())
                self._commit(event.step, sum(window.tokens.values()) if event.contributed else 0)
                self._windows[event.replica] = _Window(ended=event.step, contributed=event.contributed)
            case events.ReplicaFailed():
                self._discarded.pop(event.replica, None)
                if event.replica in self._windows:
                    self._failed[event.replica] = self._windows.pop(event.replica)
            case events.CopyRestored() if event.replica in self._failed:
                window = self._windows[event.replica] = self._failed.pop(event.replica)
                window.tokens = {step: tokens for step, tokens in window.tokens.items() if step <= event.step}
                window.contributed = False  # steps before its last outer step have been counted

    def up_to(self, step: int) -> int:
        """Return the tokens that a checkpoint of ``step`` holds."""
        return self._by_step.up_to(step)

    def _commit(self, step: int, tokens: int) -> None:
        self.total += tokens
        self._furthest = max(self._furthest, step)
        self._by_step.add(step, tokens)
