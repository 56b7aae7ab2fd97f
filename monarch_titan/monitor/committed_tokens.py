"""Which of the tokens that were trained have reached the global parameters."""

from __future__ import annotations

from dataclasses import dataclass

from monarch_titan.control import events


@dataclass(slots=True)
class _Window:
    """What a replica has trained since its last outer step."""

    tokens: int = 0
    ended: int = 0
    """The step at which its last outer step committed; that step is told of after it."""
    contributed: bool = False
    """Whether that outer step took anything from it."""


class CommittedTokens:
    """Counts them, from the events of a run. A window that a failure ends is trained for nothing."""

    def __init__(self) -> None:
        self.total = 0
        self._windows: dict[int, _Window] = {}
        self._at_once = False

    def __call__(self, event: events.Event) -> None:
        """Add one event."""
        match event:
            case events.RunStarted():
                self.total, self._windows = 0, {}
                self._at_once = event.method == "none"  # gradients are averaged in the step itself
            case events.Step():
                window = self._windows.setdefault(event.replica, _Window())
                if self._at_once or (event.step <= window.ended and window.contributed):
                    self.total += event.tokens
                elif event.step > window.ended:
                    window.tokens += event.tokens
            case events.OuterStep(committed=True):
                window = self._windows.get(event.replica, _Window())
                self.total += window.tokens if event.contributed else 0
                self._windows[event.replica] = _Window(ended=event.step, contributed=event.contributed)
            case events.ReplicaFailed():
                self._windows.pop(event.replica, None)
