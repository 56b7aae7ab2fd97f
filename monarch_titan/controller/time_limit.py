"""Before a scheduler's time limit, a replica moves to other hosts, or the run saves a checkpoint.

The checkpoint does not wait for the SIGTERM at the limit, because the grace time after it is short: 30 s by default on
SLURM. A SIGTERM that comes without warning, as in a preemption, makes the run save at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from monarch_titan.control.contracts import HostAllocation, Order, SaveNow
from monarch_titan.controller.replica_record import LeaveReason, ReplicaRecord
from monarch_titan.runtime.tasks import first_result
from monarch_titan.runtime.timeouts import SAVE_MARGIN_SECONDS


def save_margin(left: float, longest: float) -> float:
    """Return the seconds to reserve for a checkpoint: a tenth of the time ``left``, and at most ``longest``."""
    return min(max(SAVE_MARGIN_SECONDS, left / 10), longest, left / 2)


async def time_to_save(seconds_left: Callable[[], Awaitable[float | None]], longest: float) -> bool:
    """Wait until the last checkpoint is due and return True, or return False if there is no limit.

    Args:
        seconds_left: returns the time until the limit, or None. It is called again, because limits can be extended.
        longest: the longest time that a checkpoint may take, in seconds.
    """
    if not (left := await seconds_left()):
        return False
    margin = save_margin(left, longest)
    while True:
        await asyncio.sleep(left - margin)
        try:
            left = await asyncio.wait_for(seconds_left(), margin / 10)
        except TimeoutError:
            return True
        if left is None:
            return False
        if left < 2 * margin:
            return True


async def move_or_save(
    record: ReplicaRecord, hosts: HostAllocation, tell_all: Callable[[Order], Awaitable[None]], longest: float
) -> None:
    """Let a replica leave its hosts before their time limit. All replicas save if it is late, or the hosts get SIGTERM.

    Cancel this call when the replica has left.
    """
    await first_result(hosts.stopping(), _move(record, hosts, longest))
    await tell_all(SaveNow())
    record.note_hosts_expiring()


async def _move(record: ReplicaRecord, hosts: HostAllocation, longest: float) -> None:
    """Near the time limit, mark a replica to leave after an outer step. Return when a checkpoint is due instead."""
    left = await hosts.near_time_limit()
    record.leave(LeaveReason.TIME_LIMIT)
    await asyncio.sleep(max(left - longest, left / 2))  # it stays if its window is long, or no peer has the state
