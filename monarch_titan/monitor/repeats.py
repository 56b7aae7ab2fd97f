"""The words for a step or a batch that keeps failing, which the terminal and the trackers' alerts share."""

from __future__ import annotations

from monarch_titan.control import events
from monarch_titan.monitor.formats import duration


def likely_cause(event: events.ReplicaFailed, replicas: int) -> str:
    if event.suspect == "data":
        return "its data"
    # With one replica, a step and its batch cannot be told apart.
    return "the code, or a service that it calls" if replicas > 1 else "the code, the data or a service"


def give_up_time(event: events.ReplicaFailed, now: float) -> str:
    """Say when the run gives up, given the newest failure at the place."""
    seconds = event.time + event.seconds_left - now
    return f"in {duration(seconds)}" if seconds >= 1 else "after a few more tries"


def warning(event: events.ReplicaFailed, replicas: int) -> str:
    """Return the warning for the first repeat."""
    cause = likely_cause(event, replicas)
    end = f"Unless that passes, the run gives up {give_up_time(event, event.time)}"
    return f"{event.place} keeps failing, probably because of {cause}. {end}"
