"""Histories with one cause among unrelated faults. The run must outlast one that passes, and name one that lasts."""

import errno
import os
import random
import re
import string
from dataclasses import replace

from monarch_titan.control.events import RepeatEnded, ReplicaFailed, ReplicaLost
from tests.simulators.histories.history import Fault, FaultHistory, Plant, Timing

MOMENTS = {
    "batch": [("forward",)],
    "step": [("forward",)],
    "host": [("forward",), ("forward",), ("launched", "forward")],
    "storage": [("launched", "forward"), ("built", "forward")],
    "network": [("quorum",), ("connect", "sum")],
}
"""The moments at which each kind of cause may strike."""

OUTAGES = ("storage", "network")
CAUSES = [("batch", False), ("step", False), ("host", False), ("batch", True), ("step", True), ("outage", True)]
"""Each kind, and whether it passes."""

HOUR = 3600
BAD_HOST_BATCHES = 8
"""A host that has failed at this many batches must be excluded."""
TAKEOVER_STEPS = 50
LATEST_VERDICT = 2
"""Replays after its time: the one under way, and one on other hosts or in a peer."""
MAX_STRIKES = 600
NOTICE_SECONDS = 0.01
"""From a moment to its failure. A report that a process sends in its last half millisecond is lost."""
UNWATCHED_SECONDS = 600
"""The time after which the product ends a hang that comes before the first heartbeat."""


class UnheardOf(Exception):
    """The error of a library that the product does not know."""


def draw(seed):
    """Return the history of a seed. The kinds of causes take turns."""
    rng = random.Random(f"planted {seed}")
    kind, passes = CAUSES[seed % len(CAUSES)]
    if kind == "outage":
        kind = rng.choice(OUTAGES)
    age = rng.choice([0, 900, 24 * HOUR]) if kind in ("batch", "step") else 0
    replicas = rng.choice([1, 1, 2, 2, 3, 3, 4, 5, 6, 7, 8])
    window = rng.choice([6, 10, 20])
    steps = rng.choice([60, 80]) if replicas > 3 else rng.choice([60, 80, 120])
    timing = Timing(step=4.0, start=rng.choice([2.0, 10.0]), copy=rng.choice([0.02, 0.1, 1.0]))
    if age:  # with quick steps, an hour has too many
        replicas = min(replicas, 4)
        timing = replace(timing, step=40.0, start=120.0, copy=10 * timing.copy)
    options = {"monarch.num_replicas": replicas, "training.steps": steps, "checkpoint.interval": 2 * window}
    if replicas > 1 and rng.random() < 0.2:
        options["fault_tolerance.semi_sync_method"] = "none"
    elif replicas > 1 or kind == "network" or rng.random() < 0.5:
        options |= {"fault_tolerance.enable": True, "fault_tolerance.sync_steps": window}
    else:
        options["fault_tolerance.enable"] = False
    if rng.random() < 0.3:
        options["monarch.recovery.copy_interval"] = 0
    if rng.random() < 0.15:
        options["monarch.spares"] = 1
    is_local = kind != "host" and rng.random() < 0.2
    step = rng.randint(window + 2, max(window + 2, steps // 2))  # before the first outer step, every failure counts
    if kind == "batch" and age:
        options["training.steps"] = step + rng.choice([60, 180])  # enough for the hour, or not
    seconds = rng.choice([30, 300, 1800]) if kind in OUTAGES else 0
    shows = rng.choice(["exception", "crash", "hang"])
    is_typed = rng.random() < 0.25
    if passes and kind not in OUTAGES:
        seconds = round(rng.choice([0.1, 0.3, 0.6, 0.95]) * min(HOUR, age + (step - 3) * timing.step))
        is_read = shows == "hang" or (shows == "exception" and is_typed)
        if kind == "batch" and replicas > 1 and is_read:  # a read that blocks or fails gets longer
            seconds *= 2
    plant = Plant(
        kind,
        step,
        shows,
        at=rng.choice(MOMENTS[kind]),
        of=rng.randrange(replicas),
        seconds=seconds,
        chance=rng.choice([1.0, 0.3, 0.15]) if kind == "host" else 1.0,
        is_typed=is_typed,
    )
    unrelated = ["kill", "kill", "freeze", "kill_lighthouse", *([] if is_local else ["lose_host"])]
    faults = [
        Fault(rng.choice(unrelated), rng.randint(window + 2, steps), seconds=rng.choice([3, 40]), after=rng.random())
        for _ in range(rng.randint(1, 3))
    ]
    return FaultHistory(
        options=options, faults=faults, timing=timing, age=age, is_local=is_local, seed=seed, plant=plant
    )


class Planted:
    """Lets a cause strike until it passes, or until a verdict ends a start. The user then repairs it."""

    def __init__(self, history, scheduler, note_broken):
        self._history = history
        self._plant = history.plant
        self._scheduler = scheduler
        self._note_broken = note_broken
        self._first_step_at = None
        """The time at which the first step was done."""
        self._since = None
        """The time at which the host has broken, or the outage has begun."""
        self._host = None
        self._is_repaired = False
        self._places = set()
        self._is_skipped = False
        """Whether a replica has got past a step that hangs, by skipping to that of its hung peers."""
        self._first_struck_at = None
        self._named_at = None
        self.strikes = 0
        self.struck_at = 0.0
        self.texts = set()
        self.outcome = "recovered"
        self.lateness = None

    def strike(self, moment, replica, furthest, batch=None):
        """Fail a replica on one of its own threads, if the cause applies. ``batch`` is a shard and a number."""
        plant = self._plant
        scheduler = self._scheduler
        if self._first_step_at is None and furthest > 1:
            self._first_step_at = scheduler.now
        if self._since is None and furthest >= plant.step and (plant.kind != "host" or replica.number == plant.of):
            self._since = scheduler.now
            self._host = replica.hosts.host
        if plant.kind == "step" and moment == "forward" and not self._is_repaired:
            self._is_skipped |= replica.step > plant.step
        if self._is_repaired or moment not in plant.at or not self._applies(replica, batch):
            return
        scheduler.sleep(NOTICE_SECONDS)
        self.strikes += 1
        self.struck_at = scheduler.now
        self._places.add(batch)
        self._first_struck_at = self._first_struck_at or scheduler.now
        if self.strikes > MAX_STRIKES and plant.kind not in OUTAGES:
            self._note_broken("no verdict", f"after {MAX_STRIKES} failures")
        text = "".join(scheduler.random.choices(string.ascii_letters, k=12))
        self.texts.add(text)
        if plant.shows == "exception":
            raise self._error(text)
        if plant.shows == "crash":
            scheduler.later(0, lambda: replica.die(text))
        elif moment == "launched":
            scheduler.later(UNWATCHED_SECONDS, lambda: replica.die(text))
        elif moment != "forward":  # a wait for peers has no limit while the process answers
            scheduler.later(0, replica.process.freeze)
        scheduler.sleep()

    def _applies(self, replica, batch):
        plant = self._plant
        if plant.seconds and self._first_struck_at and self._scheduler.now > self._first_struck_at + plant.seconds:
            return False
        if plant.kind == "batch":
            return batch == (plant.of, plant.step - 1)
        if plant.kind == "step":
            return replica.step == plant.step
        if plant.kind == "host":
            return replica.hosts.host is self._host and self._scheduler.random.random() < plant.chance
        return self._since is not None and self._scheduler.now < self._since + plant.seconds

    def _error(self, text):
        error = self._scheduler.random.choice([RuntimeError, UnheardOf])(text)
        is_file_away = self._plant.kind == "batch" and self._plant.seconds
        if self._plant.is_typed and (self._plant.kind in OUTAGES or is_file_away):
            error.__cause__ = OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
        elif self._plant.is_typed and self._plant.kind != "host":
            error.__cause__ = KeyError(text)
        return error

    @property
    def _blames_code(self):
        """With one replica, steps and batches are the same."""
        return self._plant.kind == "step" or self._history.option("monarch.num_replicas") == 1

    @property
    def _place(self):
        plant = self._plant
        return f"step {plant.step}" if self._blames_code else f"batch {plant.step - 1} of shard {plant.of}"

    def note_logged(self, event):
        if isinstance(event, ReplicaFailed) and event.place == self._place:
            self._named_at = self._named_at or self._scheduler.now

    def judge(self, cluster, events):
        """Check the end of a start. Return whether it has rightly failed."""
        plant = self._plant
        excluded = [hosts.host for hosts in cluster.allocations if hosts.is_excluded]
        if healthy := [host.name for host in excluded if not (plant.kind == "host" and host is self._host)]:
            self._note_broken("healthy host excluded", healthy)
        if any(isinstance(event, ReplicaLost) for event in events) and cluster.error is None and not self._is_repaired:
            self._note_broken("replica given up", plant.kind)
        is_lasting = plant.kind in ("batch", "step") and not plant.seconds and self.strikes and not self._is_repaired
        if cluster.error is not None and not is_lasting:
            self._note_broken("needless end", cluster.error)
        elif cluster.error is not None:
            self._is_repaired = True
            self._judge_verdict(str(cluster.error))
            return True
        elif is_lasting:
            self._judge_success(events)
        elif plant.kind in OUTAGES and "outage" in {getattr(event, "blame", "") for event in events}:
            self.outcome = "outage"
        elif plant.kind == "host" and excluded:
            self.outcome = "host"
        elif plant.kind == "host" and any(each.was_excluded for each in cluster.allocations if each.host is self._host):
            self.outcome = "host, until its replica had moved"
        elif plant.kind == "host" and len(self._places) >= BAD_HOST_BATCHES:
            self._note_broken("bad host stays", f"after {self.strikes} failures")
        return False

    def _judge_success(self, events):
        """Check a run that has finished although its step or its batch still fails."""
        if self._is_skipped:
            self.outcome = "skipped by a returning replica"
        elif any(isinstance(each, RepeatEnded) and each.outcome == "untrained" for each in events) and self._named_at:
            self.outcome = "blocked shard"
        elif self.strikes == 1 and not self._blames_code:
            self.outcome = "tried once"
        else:
            self._note_broken("silent end", f"after {self.strikes} failures at {self._place}")

    def _judge_verdict(self, error):
        """Check the place and the time of a verdict, by "Who is to blame" in docs/reference/failures.md."""
        history = self._history
        timing = history.timing
        self.outcome = "code" if self._blames_code else "data"
        if not re.search(rf"fails each time at {self._place}\b", error):
            self._note_broken("wrong verdict", error)
            return
        is_hang = self._plant.shows == "hang"
        limit = min(HOUR, history.age + self._first_struck_at - self._first_step_at)
        if is_hang and not self._blames_code:
            limit *= 6
        # The longest way from a failure to the next: the pause, a start, the steps since a checkpoint, and a hang.
        steps = history.option("checkpoint.interval") if self._blames_code else TAKEOVER_STEPS + 20
        replay = 60 + timing.start + steps * timing.step + (660 if is_hang else 0)
        # Each unrelated fault may cost another.
        if self._named_at - self._first_struck_at > replay * (1 + len(history.faults)):
            self._note_broken("late warning", f"after {self._named_at - self._first_struck_at:.0f} s")
        self.lateness = (self._scheduler.now - self._first_struck_at - limit) / replay
        if self.lateness < 0:
            self._note_broken("early verdict", f"before {limit:.0f} s")
        elif self.lateness > LATEST_VERDICT + len(history.faults):
            self._note_broken("late verdict", f"{self.lateness:.1f} replays after {limit:.0f} s")
