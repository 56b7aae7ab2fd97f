"""The state of a run with its notes, which all views read."""

from __future__ import annotations

from monarch_titan.control import events
from monarch_titan.monitor.event_messages import RunNote, notes_on
from monarch_titan.monitor.run_state import RunState


class RunSummary(RunState):
    """The state of a run, updated by calling it with each event. ``run_started`` resets it.

    ``replicas`` maps a replica's number to its :class:`ReplicaSummary`; ``notes`` are in the order of arrival.

    A run that was stopped and resumed has several ``parts``, one for each start. The attributes describe the newest
    start, except those whose names begin with ``all_``.
    """

    def _clear(self, started: events.RunStarted | None) -> None:
        super()._clear(started)
        self.notes: list[RunNote] = []

    def _update(self, event: events.Event) -> None:
        for kind, text in notes_on(event, self):  # from the state before the event
            self.notes.append(RunNote(time=event.time, seconds=self.seconds_at(event.time), kind=kind, text=text))
        super()._update(event)
