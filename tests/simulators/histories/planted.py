"""Histories with one lasting cause among unrelated faults, and the check that the run blames that cause."""

import errno
import os
import random
import string

from monarch_titan.control.decision import HOST_LEAD, Blame
from monarch_titan.control.events import ReplicaLost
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
    kind = list(MOMENTS)[seed % len(MOMENTS)]
    replicas = rng.choice([1, 1, 2, 2, 3, 3, 4, 5, 6, 7, 8])
    window = rng.choice([6, 10, 20])
    steps = rng.choice([60, 80]) if replicas > 3 else rng.choice([60, 80, 120])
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
    plant = Plant(
        kind,
        rng.randint(window + 2, max(window + 2, steps // 2)),  # before the first outer step, every failure counts
        rng.choice(["exception", "crash", "hang"]),
        at=rng.choice(MOMENTS[kind]),
        of=rng.randrange(replicas),
        seconds=rng.choice([30, 300, 1800]) if kind in OUTAGES else 0,
        chance=rng.choice([1.0, 0.3, 0.15]) if kind == "host" else 1.0,
        is_typed=rng.random() < 0.25,
    )
    unrelated = ["kill", "kill", "freeze", "kill_lighthouse", *([] if is_local else ["lose_host"])]
    faults = [
        Fault(rng.choice(unrelated), rng.randint(window + 2, steps), seconds=rng.choice([3, 40]), after=rng.random())
        for _ in range(rng.randint(1, 3))
    ]
    timing = Timing(step=4.0, start=rng.choice([2.0, 10.0]), copy=rng.choice([0.02, 0.1, 1.0]))
    return FaultHistory(options=options, faults=faults, timing=timing, is_local=is_local, seed=seed, plant=plant)


class Planted:
    """Lets a cause strike until a verdict ends a start. The user then repairs it."""

    def __init__(self, plant, scheduler, note_broken):
        self._plant = plant
        self._scheduler = scheduler
        self._note_broken = note_broken
        self._since = None
        self._host = None
        self._is_repaired = False
        self._places = set()
        self._is_skipped = False
        """Whether a replica has got past a step that hangs, by skipping to that of its hung peers."""
        self._last_struck = None
        """The name of a host."""
        self.strikes = 0
        self.struck_at = 0.0
        self.texts = set()
        self.outcome = "recovered"

    def strike(self, moment, replica, furthest, batch=None):
        """Fail a replica on one of its own threads, if the cause applies. ``batch`` is a shard and a number."""
        plant = self._plant
        scheduler = self._scheduler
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
        self._last_struck = replica.hosts.host.name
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
        if plant.kind == "batch":
            return batch == (plant.of, plant.step - 1)
        if plant.kind == "step":
            return replica.step == plant.step
        if plant.kind == "host":
            return replica.hosts.host is self._host and self._scheduler.random.random() < plant.chance
        return self._since is not None and self._scheduler.now < self._since + plant.seconds

    def _error(self, text):
        error = self._scheduler.random.choice([RuntimeError, UnheardOf])(text)
        if self._plant.is_typed and self._plant.kind in OUTAGES:
            error.__cause__ = OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
        elif self._plant.is_typed and self._plant.kind != "host":
            error.__cause__ = KeyError(text)
        return error

    def judge(self, cluster, events):
        """Check the end of a start. Return whether it has rightly failed."""
        plant = self._plant
        excluded = [hosts for hosts in cluster.allocations if hosts.is_excluded]
        is_host = plant.kind == "host"
        is_single = cluster.plan.config.monarch.num_replicas == 1
        healthy = [each.host.name for each in excluded if not (is_host and each.host is self._host)]
        if is_single and plant.kind in OUTAGES and healthy == [self._last_struck] and cluster.error is None:
            self.outcome = "over with the only replica's move, and so taken for its host's"
            return False
        if healthy:
            self._note_broken("healthy host excluded", healthy)
        if self._is_skipped and cluster.error is None:
            self.outcome = "skipped by a returning replica"
            return False
        if is_host and str(cluster.error).startswith("all steps are trained") and not self._is_repaired:
            self._is_repaired = True
            self.outcome = "its shard was still blocked at the last step"
            return True
        if self._is_repaired or plant.kind in (*OUTAGES, "host") or not self.strikes:
            if cluster.error is not None:
                self._note_broken("needless end", cluster.error)
            elif not self._is_repaired:
                self._judge_recovery(events, is_excluded=bool(excluded))
            return False
        self._is_repaired = True
        verdict = cluster.controller.verdict
        if plant.kind == "step" or is_single:  # its steps and batches are one
            self.outcome = "code"
            is_right = verdict is not None and (verdict.blame, verdict.failure.step) == (Blame.CODE, plant.step)
        else:
            self.outcome = "blocked shard" if str(cluster.error).startswith("all steps are trained") else "data"
            is_right = f"batch {plant.step - 1} of shard {plant.of}" in str(cluster.error)
        if not is_right:
            self._note_broken("wrong verdict", cluster.error)
        return is_right

    def _judge_recovery(self, events, *, is_excluded):
        blames = {getattr(event, "blame", "") for event in events}
        if any(isinstance(event, ReplicaLost) for event in events):
            self._note_broken("replica given up", self._plant.kind)
        if self._plant.kind in OUTAGES:
            self.outcome = "outage" if "outage" in blames else "recovered"
        elif is_excluded:
            self.outcome = "host"
        elif self._plant.kind == "host" and len(self._places) >= 2 * HOST_LEAD:
            self._note_broken("bad host stays", f"after {self.strikes} failures")
