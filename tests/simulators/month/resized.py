"""A run with ``monarch.min_hosts_per_replica``, as a series of starts on one reserved pool."""

from dataclasses import replace

from tests.simulators.month.case import DAY
from tests.simulators.month.replay import Replay

PREPARE_SECONDS = 60
"""The controller's checks before a start."""


class Resized:
    """Has the ``paid_share`` of a ``Replay``. A run that fails for lack of hosts is started again at once.

    Args:
        speeds: each size that the run may take -> its tokens per GPU and second, as a share of the full size's.
    """

    def __init__(self, case, faults, seed=0, speeds=None):
        speeds = {case.hosts: 1.0} | (speeds or {})
        self.starts = []
        """The time and the size of each."""
        self.paid_share = 0.0
        whole = case.days * DAY
        time = 0.0
        size = case.hosts
        while time < whole:
            self.starts.append((time, size))
            freed = case.replicas * (case.hosts - size)
            part = replace(
                case,
                hosts=size,
                surplus=case.surplus + freed,
                lacking=case.hosts - size,
                days=(whole - time) / DAY,
                load_step=case.sync_steps if time else 0,
                continues=bool(time),
            )
            ahead = [each._replace(start=each.start - time, end=each.end - time) for each in faults if each.end > time]
            start = Replay(part, ahead, seed, speeds)
            self.paid_share += start.paid_share * speeds[size] * part.days / case.days
            time += start.seconds + case.step + case.save + PREPARE_SECONDS
            size = start.change.hosts_per_replica if start.change else size
