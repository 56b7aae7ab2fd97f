"""What a schedule has broken: the oracle's findings, and failures or ends that none of its faults explains."""

from __future__ import annotations

from collections import Counter

from monarch_titan.control.events import (
    OutlierFound,
    ReplicaFailed,
    ReplicasDiffer,
    ReplicaStarted,
    Step,
)
from tests.simulators.soak.cluster import KILLED

FOLLOW_UPS = "its in-memory checkpoint is lost", "it failed when only some ranks had theirs"
"""Failures that a kill at the wrong moment may add."""

AFTER_DAMAGE = "an outlier", "no replica is healthy", "its last state cannot be saved"

ENDS = "left to heal from", "monarch.min_replicas is", "replicas left", "a spike has outlasted"
"""Reasons for which a run may fail. The same command must then continue it."""


def broken(story):
    """Return the breaches of all promises."""
    found = [f"{kind}: {description}" for kind, description in story.judge.broken.items()]
    checks = _only_victims_fail, _ends_well, _only_damage_is_left_out
    return found + list(dict.fromkeys(sentence for check in checks for sentence in check(story)))


def _events(story, kind):
    return [event for event in story.events if isinstance(event, kind)]


def _is_damaged(story):
    return story.judge.oracle.is_damaged


def _only_damage_is_left_out(story):
    for event in [] if _is_damaged(story) or story.spoiled else _events(story, OutlierFound):
        yield f"replica {event.replica} is an outlier at step {event.step} without any damage"


def _only_victims_fail(story):
    """A replica fails only if the schedule has hit it, or if it alone has the result of a broken exchange."""
    names, differ = {}, {}
    for event in story.events:
        match event:
            case ReplicaStarted():
                names[event.replica] = event.hosts[0]
            case ReplicasDiffer():
                differ |= dict.fromkeys(event.wrong, event.what)
                if event.what != "history" and not story.spoiled & {names[each] for each in event.wrong}:
                    yield f"the replicas differ in their {event.what} after outer step {event.outer_step}"
            case ReplicaFailed() if names.get(event.replica) not in story.spoiled and not differ.pop(event.replica, ""):
                if not any(cause in event.cause for cause in (KILLED, *FOLLOW_UPS, *AFTER_DAMAGE * _is_damaged(story))):
                    yield f"replica {event.replica} failed by itself ({event.log}): {event.cause}"


def _has_reached_max_failures(story):
    """Return whether a replica has failed that often without a step between. Some schedules set a low limit."""
    in_a_row = Counter()
    for event in _events(story, ReplicaFailed | Step):
        in_a_row[event.replica] = in_a_row[event.replica] + 1 if isinstance(event, ReplicaFailed) else 0
        if in_a_row[event.replica] >= story.config.monarch.recovery.max_failures:
            return True
    return False


def _ends_well(story):
    reasons = (*ENDS, "fails each time at") if _has_reached_max_failures(story) else ENDS
    for end in story.ends:
        if end not in ("succeeded", "stopped") and not any(reason in end for reason in reasons):
            yield f"the run ended as: {end}"
    if story.ends[-1] != "succeeded":
        yield f"the run has not succeeded after {len(story.ends)} starts"
