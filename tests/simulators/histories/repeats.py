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
        self._reported = {}
        """The same, as of the last report that has arrived."""
        self._crashes = defaultdict(list)
        self._piled_up = set()

    def note_pass(self, replica, shard, batch):
        step = Place(replica.step)
        if step in self._at.get(replica, ()):  # a further batch of the same step
            return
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

    def note_crash(self, replica, peers_with_state):
        """Note a kill, a hang or an exception. A lost host "is none of these"."""
        if replica.trainer is None:
            return
        now = self._scheduler.now
        host = replica.number if self._is_local else replica.hosts.host
        crash = _Crash(now, replica.number, host, self._age + max(0.0, now - self._trains_since))
        # The controller may not have heard of the newest step. A step without data has no forward pass.
        for place in {Place(replica.step), *self._at.get(replica, ()), *self._reported.get(replica, ())}:
            crashes = self._crashes[place]
            crashes.append(crash)
            if self._has_outlasted(crashes) and self._has_spread(place, crashes, peers_with_state):
                self._piled_up.add(place)

    def _has_outlasted(self, crashes):
        seconds = crashes[-1].time - crashes[0].time
        tries = max(Counter(each.replica for each in crashes).values())
        # "The hour is shorter if the run has trained for less in all its starts."
        # "A new job with a bug gets five tries or five minutes."
        return seconds >= min(HOUR, crashes[0].age) and (tries >= TRIES or seconds >= SHORTEST_SECONDS)

    def _has_spread(self, place, crashes, peers_with_state):
        has_other_hosts = len({each.host for each in crashes}) > 1
        if place.shard is not None:
            # "keeps returning at one batch for an hour, and then in a peer that takes over the shard"
            # "If no peer takes over the shard ..., the data is blamed only if it has failed on two sets of hosts."
            return has_other_hosts
        # "keeps returning at one step for an hour, in all replicas"
        # "On a cluster, other hosts must have failed too."
        return {each.replica for each in crashes} >= set(peers_with_state) and (has_other_hosts or self._is_local)

    def allows(self, error):
        """Return whether a start may end with an error, because that names a place where crashes have piled up."""
        if (named := VERDICT.search(str(error))) is None:
            return False
        place = Place(int(named["step"])) if named["step"] else Place(int(named["batch"]), int(named["shard"]))
        return place in self._piled_up
