"""The moment for the last checkpoint before a scheduler's time limit.

The checkpoint cannot wait for the limit itself: SLURM then sends SIGTERM to every process, including the trainers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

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
