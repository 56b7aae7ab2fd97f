"""Finds the steps and batches at which unrelated faults have piled up, so that the manual lets a start end there.

It knows only what the simulator has done: the forward passes, and the crashes. The quotations are from "Who is to
blame" in docs/reference/failures.md.
"""

import math
import re
from collections import Counter, defaultdict
from typing import NamedTuple

HOUR = 3600
SHORTEST_SECONDS = 300
TRIES = 5
HANG_FACTOR = 6
TAKEOVER_STEPS = 100

VERDICT = re.compile(
    r"fails each time at (?:step (?P<step>\d+)|batch(?:es)? (?P<batch>\d+).*? of shard (?P<shard>\d+))"
)


class Place(NamedTuple):
    number: int
    shard: int | None = None
    """None for a step. For the data, ``number`` is the first batch of a step."""


class _Crash(NamedTuple):
    time: float
    replica: int
    host: object
    age: float
    furthest: int
    is_hang: bool
    is_needed: bool
    is_in_first_step: bool


class Repeats:
    """The crashes of one start.

    Args:
        age: the seconds for which the run has trained before this start.
    """

    def __init__(self, scheduler, timing, age, *, is_local):
        self._scheduler = scheduler
        self._timing = timing
        self._age = age
        self._is_local = is_local
        self._first_step = None
        self._trains_since = math.inf
        self._at = {}
        """A replica's process -> its step and that step's batches."""
        self._have_trained = set()
        """The processes that have begun a second step."""
        self._reported = {}
        """``_at`` as of the last report that has arrived."""
        self._crashes = defaultdict(list)
        self._piled_up = set()
        self._since_progress = []
        """The crashes since the run has last got ahead."""
        self._losses = 0
        """How often no replica has had a state since then."""

    def note_progress(self):
        self._since_progress.clear()
        self._losses = 0

    def note_lost_states(self):
        self._losses += 1

    @property
    def has_stalled(self):
        """The run "fails instead after ... an hour without progress", or after five minutes and five tries if new."""
        crashes = self._since_progress
        if not crashes or self._losses < TRIES:
            return False
        return crashes[-1].time - crashes[0].time >= max(SHORTEST_SECONDS, min(HOUR, crashes[0].age))

    def note_pass(self, replica, shard, batch):
        step = Place(replica.step)
        if step in self._at.get(replica, ()):  # a further batch of the same step
            return
        if replica in self._at:
            self._have_trained.add(replica)
        self._at[replica] = places = step, Place(batch, shard)
        self._scheduler.later(self._timing.report, lambda: self._arrive(replica, places), replica.process)

    def _arrive(self, replica, places):
        """Forget the crashes at the places that a replica has got past."""
        self._reported[replica] = places
        step = places[0].number
        self._first_step = self._first_step or step
        if step > self._first_step:
            self._trains_since = min(self._trains_since, self._scheduler.now)
        for place in places:
            for passed in [each for each in self._crashes if each.shard == place.shard and each.number < place.number]:
                del self._crashes[passed]

    def note_crash(self, replica, peers_with_state, furthest, *, is_needed):
        """Note a kill, a hang or an exception. A lost host "is none of these".

        Args:
            furthest: the highest step that any replica has begun.
            is_needed: whether its peers cannot train on without it.
        """
        if replica.trainer is None:
            return
        now = self._scheduler.now
        crash = _Crash(
            time=now,
            replica=replica.number,
            host=replica.number if self._is_local else replica.hosts.host,
            age=self._age + max(0.0, now - self._trains_since),
            furthest=furthest,
            is_hang=replica.process.stopped_at is not None,
            is_needed=is_needed,
            is_in_first_step=replica not in self._have_trained,
        )
        self._since_progress.append(crash)
        # The controller may not have heard of the newest step. A step without data has no forward pass.
        for place in {Place(replica.step), *self._at.get(replica, ()), *self._reported.get(replica, ())}:
            crashes = self._crashes[place]
            crashes.append(crash)
            has_spread = self._blames_code(crashes, peers_with_state) if place.shard is None else _blames_data(crashes)
            if has_spread and _has_outlasted(place, crashes):
                self._piled_up.add(place)

    def _blames_code(self, crashes, peers_with_state):
        # "keeps returning at one step for an hour, in all replicas"
        if not peers_with_state <= {each.replica for each in crashes}:
            return False
        # "On a cluster, other hosts must have failed too."
        return self._is_local or (_has_other_hosts(crashes) and not _gets_second_try(crashes))

    def allows(self, error):
        """Return whether a start may end with an error, because that names a place where crashes have piled up."""
        if (named := VERDICT.search(str(error))) is None:
            return False
        place = Place(int(named["step"])) if named["step"] else Place(int(named["batch"]), int(named["shard"]))
        return place in self._piled_up


def _has_other_hosts(crashes):
    return len({each.host for each in crashes}) > 1


def _has_outlasted(place, crashes):
    seconds = crashes[-1].time - crashes[0].time
    tries = max(Counter(each.replica for each in crashes).values())
    # "The hour is shorter if the run has trained for less in all its starts."
    limit = min(HOUR, crashes[0].age)
    if place.shard is not None and all(each.is_hang for each in crashes):
        limit *= HANG_FACTOR  # "A batch that hangs gets six times as long"
    # "A new job with a bug gets five tries or five minutes."
    return seconds >= limit and (tries >= TRIES or seconds >= SHORTEST_SECONDS)


def _gets_second_try(crashes):
    # "the first step on the new hosts gets a second try, except in a new job"
    *earlier, last = crashes
    old_hosts = {each.host for each in earlier if each.replica == last.replica}
    has_just_moved = len(old_hosts) == 1 and last.host not in old_hosts
    return has_just_moved and last.is_in_first_step and crashes[0].age >= SHORTEST_SECONDS


def _blames_data(crashes):
    # "keeps returning at one batch for an hour, and then in a peer that takes over the shard"
    if len({each.replica for each in crashes}) > 1:
        return True
    # "If no peer takes over the shard within 100 steps, the data is blamed only if it has failed on two sets of hosts."
    is_late = crashes[-1].furthest > crashes[0].furthest + TAKEOVER_STEPS
    return (is_late or any(each.is_needed for each in crashes)) and _has_other_hosts(crashes)
