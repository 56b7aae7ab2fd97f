"""The words for a step or a batch that keeps failing, which the terminal and the trackers' alerts share."""

from __future__ import annotations

from monarch_titan.control import events
from monarch_titan.monitor.formats import duration


def _likely_cause(event: events.ReplicaFailed, replicas: int) -> str:
    if event.suspect == "data":
        return "its data"
    # With one replica, a step and its batch cannot be told apart.
    return "the code, or a service that it calls" if replicas > 1 else "the code, the data or a service"


def warning(event: events.ReplicaFailed, replicas: int) -> str:
    """Return the warning for the first repeat."""
    when = f"in {duration(event.seconds_left)}" if event.seconds_left else "after a few more tries"
    cause = _likely_cause(event, replicas)
    return f"{event.place} keeps failing, probably because of {cause}. Unless that passes, the run gives up {when}"


def countdown(event: events.ReplicaFailed, now: float) -> str:
    """Return the line of the live view, given the newest failure at the place."""
    seconds = event.time + event.seconds_left - now
    return f"{event.place.capitalize()} keeps failing" + (f"; giving up in {duration(seconds)}" if seconds > 0 else "")
