"""Random small clusters with dense faults, and the rules that hold on all of them."""

import contextlib
import random

from monarch_titan.control import events
from monarch_titan.control.folder.requests import RequestRefused
from tests.simulators.histories.clock import now
from tests.simulators.month.case import HOUR, Case
from tests.simulators.month.faults import FIRST, Fault
from tests.simulators.month.replay import Replay
from tests.simulators.month.site import later

STORM_SECONDS = 5 * HOUR
"""No fault begins after this time."""
LENGTHS = (400, HOUR, 3 * HOUR)


def random_case(draw):
    replicas = draw.randint(1, 4)
    hosts = draw.choice([1, 2, 4])
    extra = draw.choice([0, 0, 1, 2])
    spares = draw.choice([0, 0, 0, 1])
    scheduler = draw.choice(["batch", "batch", "pods", "ssh"])
    return Case(
        replicas=replicas,
        hosts=hosts,
        surplus=extra + spares * hosts + draw.choice([0, 1, 20]),
        extra_hosts=extra,
        spares=spares,
        min_replicas=draw.choice([None, None, draw.randint(1, replicas)]),
        days=0.5,
        scheduler=scheduler,
        drains=draw.random() < 0.5,
        limit=draw.choice([None, 4 * HOUR]) if scheduler == "batch" else None,
    )


def random_faults(draw, case):
    """Return faults that often come while the run recovers from the one before."""
    faults = []
    time = FIRST
    while (time := time + draw.uniform(0, draw.choice([5, 150, 150, 2 * HOUR]))) < STORM_SECONDS:
        kind = draw.choice(["dead", "dead", "dead", "gpu", "gpu", "crash", "hang", "storage"])
        machine = -1 if kind == "storage" else draw.randrange(min(case.machines, case.needed + 4))
        length = draw.uniform(60, 900) if kind == "storage" else draw.choice(LENGTHS)
        if all(each.end < time for each in faults if each.machine == machine):
            faults.append(Fault(time, time + length, machine, kind))
    return faults


class Storm(Replay):
    """The run of a seed. ``problems`` lists the rules that it has broken."""

    def __init__(self, seed):
        self._draw = random.Random(seed)
        case = random_case(self._draw)
        self.faults = random_faults(self._draw, case)
        self.problems = []
        self._wanted = case.replicas
        self._broken_since = {}
        self._wakeups = 0
        super().__init__(case, self.faults, seed)
        rules = {
            self.failure: self.failure,
            "a replica is given up": self.events(events.ReplicaLost),
            "a spare is given up": any(each.action != "respawn" for _, each in self.events(events.SpareFailed)),
            "a flood of jobs": len(self.site.batch.submitted) > 400,
            "a flood of events": len(self.log) > 4000,
            "a busy loop": self._wakeups > self.seconds,
        }
        self.problems += [rule for rule, is_broken in rules.items() if is_broken]

    async def _play(self, faults):
        if faults and self._draw.random() < 0.3:
            time = self._draw.choice(faults).start + self._draw.uniform(0, 300)
            later(time, self._scale, self._draw.randint(1, self.case.replicas))
            later(time + self._draw.choice(LENGTHS), self._scale, self.case.replicas)
        await super()._play(faults)

    def _scale(self, replicas):
        with contextlib.suppress(RequestRefused):
            self._controller.scale(replicas, "the storm")
            self._wanted = replicas
            self._training.wake()
            for replica in self._training.replicas:
                replica.is_watched = True

    def _account(self, seconds):
        super()._account(seconds)
        self._wakeups += 1
        case = self.case
        training = self._training
        possible = min(self._wanted, (case.machines - len(self.site.broken)) // case.hosts)
        can_train = possible >= (case.min_replicas or 1) and not training.everywhere
        working = 0 if training.is_waiting else len(training.members)
        self._limit("healthy hosts do not train", seconds, is_broken=can_train and working < possible)
        held = len(self.site.agents.keys() - self.site.broken.keys())
        needed = (self._wanted + case.spares) * case.hosts + case.extra_hosts
        if case.limit and len(training.members) <= (case.min_replicas or 1):
            needed += case.needed  # successors of replicas that cannot leave
        self._limit("hosts are paid for nothing", seconds, is_broken=held >= needed + case.hosts)

    def _limit(self, rule, seconds, *, is_broken):
        """Record a rule that stays broken for an hour after the last fault or repair."""
        if not is_broken:
            self._broken_since.pop(rule, None)
            return
        changes = (time for fault in self.faults for time in fault[:2] if time <= now())
        since = max([self._broken_since.setdefault(rule, now()), *changes])
        if now() <= since + HOUR < now() + seconds:
            self.problems.append(f"{rule} from {since:.0f} s")
