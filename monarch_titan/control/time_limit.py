"""Before a scheduler's time limit, a replica moves to other hosts, or the run saves a checkpoint.

The checkpoint cannot wait for the limit itself: SLURM then sends SIGTERM to every process, including the trainers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from monarch_titan.control.contracts import Allocation, Order, SaveNow
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.tasks import ConditionSignal
from monarch_titan.control.timeouts import SAVE_MARGIN_SECONDS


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
    record: ReplicaRecord,
    hosts: Allocation,
    changes: ConditionSignal,
    tell_all: Callable[[Order], Awaitable[None]],
    longest: float,
) -> None:
    """Near the hosts' time limit, mark a replica to leave after an outer step. Cancel this call when it has left."""
    left = await hosts.near_time_limit()
    record.committed.clear()
    record.attempt.moves = True
    changes.notify()
    await asyncio.sleep(left - save_margin(left, longest))
    await tell_all(SaveNow())  # it is still here: its window is long, or no peer has the state
    record.attempt.expiring = True
    changes.notify()
