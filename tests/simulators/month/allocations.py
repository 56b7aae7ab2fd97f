"""A run as a series of SLURM jobs, each of which has the controller and all machines that are healthy at its start."""

from collections import Counter
from dataclasses import replace

from tests.simulators.month.case import DAY, HOUR
from tests.simulators.month.replay import Replay
from tests.simulators.month.site import NODE_TIMEOUT_SECONDS

SIGNAL_SECONDS = HOUR / 2
"""The guide's ``--signal``."""


class Allocations:
    """Has the results of a ``Replay``, for jobs of ``case.limit``. The next job waits in no queue."""

    def __init__(self, case, faults, seed=0):
        self.jobs = []
        self.shares = Counter()
        self.speed = 0.0
        whole = case.days * DAY
        start = 0.0
        while start < whole:
            job, pause = _play_job(case, faults, seed, start)
            self.jobs.append(job)
            weight = job.case.days / case.days
            del job.shares["run has failed"]  # the next job begins instead
            self.shares.update({cause: weight * share for cause, share in job.shares.items()})
            self.speed += weight * job.speed
            start += job.seconds
            self.shares["restarts"] += min(pause, max(0, whole - start)) / whole
            start += pause
        self.paid_share = self.speed * case.needed / case.machines

    def events(self, kind):
        return [each for job in self.jobs for each in job.events(kind)]


def _play_job(case, faults, seed, start):
    """Return the replay of one job, and the seconds between its last step and the start of the next job."""
    ahead = [each._replace(start=each.start - start, end=each.end - start) for each in faults if each.end > start]
    absent = frozenset(each.machine for each in ahead if each.start <= 0)
    first = min(set(range(case.machines)) - absent)
    seconds = min(case.limit - SIGNAL_SECONDS, case.days * DAY - start)
    deaths = [each.start for each in ahead if (each.machine, each.kind) == (first, "dead") and each.start < seconds]
    seconds = min(deaths, default=seconds)
    job = replace(case, days=seconds / DAY, limit=None, absent=absent, load_step=case.sync_steps if start else 0)
    pause = case.save + (NODE_TIMEOUT_SECONDS if deaths else 0)
    return Replay(job, [each for each in ahead if each.start < seconds], seed), pause
