"""One synchronous job that restarts as a whole after each fault, on the same machines.

It finds the bad machine at once, and has no time limit. Without a machine to replace it, it shrinks by a replica's
worth, and grows again after the repair.
"""

from typing import NamedTuple

from tests.simulators.month.case import DAY


class Rival(NamedTuple):
    pause: float
    lost_work: float
    """Seconds since its last checkpoint. It loses at least a step."""
    overhead: float
    hang: float = 600
    """Seconds until it notices a hang."""

    def paid_share(self, case, faults):
        """Return the share of all machines' hours that reaches the model."""
        end = case.days * DAY
        lasting = [fault for fault in faults if fault.kind not in ("crash", "hang")]
        repairs = [(fault.end + 1, fault.machine, "repair") for fault in lasting if fault.end < end]
        healthy = set(range(case.machines))
        working = list(range(case.needed))
        since = self.pause
        useful = 0.0
        for time, machine, kind in sorted(repairs + [(fault.start, fault.machine, fault.kind) for fault in faults]):
            if kind == "repair":
                healthy.add(machine)
            elif kind not in ("crash", "hang"):
                healthy.discard(machine)
            fails = kind != "repair" and machine in working
            size = case.hosts * min(case.replicas, len(healthy) // case.hosts)
            if not fails and size == len(working):
                continue
            saved = time - max(self.lost_work, case.step) if fails else time
            useful += len(working) * max(0, saved - since)
            working = sorted(healthy)[:size]
            since = time + self.pause + (self.hang if kind == "hang" else 0)
        useful += len(working) * max(0, end - since)
        return useful * (1 - self.overhead) / (case.machines * end)


def fastest(case):
    """Return a rival that restarts in 3 minutes, saves every step at our overhead, and notices a hang as soon."""
    return Rival(pause=180, lost_work=0, overhead=1 - case.efficiency, hang=case.hang)


FAST = Rival(pause=300, lost_work=0, overhead=0.009)
"""It saves every step, at the cost that ByteRobust reports (arXiv 2509.16293)."""

PLAIN = Rival(pause=900, lost_work=900, overhead=0.002)
