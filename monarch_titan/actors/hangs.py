"""Notices that a rank has hung: frozen, or in a step that does not end."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from typing import Any, TypeVar

from monarch_titan.actors.process_exit import awaited

T = TypeVar("T")

# How often each rank is asked for a sign of life.
SIGN_SECONDS = 1.0


async def hung_rank(trainers: Any, ranks: list[int], stall_timeout_seconds: float) -> tuple[int | None, str]:
    """Wait until a rank has hung.

    Args:
        trainers: the mesh of TrainerActors.
        stall_timeout_seconds: limit for the first sign of life, which a rank gives when its libraries are loaded.

    Returns:
        Which rank, None if all answer and only a step does not end, and the cause to tell the user.
    """
    stuck: asyncio.Queue[tuple[str, float]] = asyncio.Queue()
    excused = set(ranks)
    silences = [
        asyncio.create_task(_silence(trainers.slice(gpus=rank), rank, stall_timeout_seconds, excused, stuck))
        for rank in ranks
    ]
    found = asyncio.create_task(stuck.get())
    try:
        await asyncio.wait([found, *silences], return_when=asyncio.FIRST_COMPLETED)
        if found.done():
            # It may be stuck in a collective with a rank that froze within that step, and was asked a little later.
            patience = found.result()[1] + 2 * SIGN_SECONDS
            await asyncio.wait(silences, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
        for rank, silence in zip(ranks, silences, strict=True):
            if silence.done():
                return rank, silence.result()
        return None, found.result()[0]
    finally:
        for task in (found, *silences):
            task.cancel()


async def _silence(
    trainer: Any, rank: int, stall_timeout_seconds: float, excused: set[int], stuck: asyncio.Queue[tuple[str, float]]
) -> str:
    """Wait until a rank gives no sign of life; tells ``stuck`` of one whose step does not end.

    Neither is said of a rank that stood still with its whole machine, and no step is stuck while another rank of the
    replica is ``excused``: it loads data, say, and the others wait for it in a collective.
    """
    try:
        # It says by itself when it can be asked: what hangs right after that has given a sign, too.
        sign = await _answer(trainer.first_sign.call_one(), stall_timeout_seconds)
    except TimeoutError:
        return f"it hung: its libraries were not loaded within {stall_timeout_seconds:.0f} s"
    except Exception:
        return await asyncio.Future()
    late = False
    while True:
        if sign.may_take_long and not sign.late:
            excused.add(rank)
        else:
            excused.discard(rank)
        was_late, late = late, sign.late and not excused
        longest = sign.longest or 0.0
        if late and not was_late:
            await asyncio.sleep(longest)  # as long as the step may take that a machine or a late batch has held up
        elif late:
            usual = f"; the longest recent one took {longest:.1f} s" if longest else ""
            await stuck.put((f"it hung: {sign.seconds:.0f} s in a step{usual}", longest))
        await asyncio.sleep(SIGN_SECONDS)
        try:
            sign = await _answer(trainer.sign.call_one(), sign.silence)
        except TimeoutError:
            return f"it hung: no sign of life for {sign.silence:.0f} s"
        except Exception:
            return await asyncio.Future()


async def _answer(call: Awaitable[T], limit: float) -> T:
    """What a call returns. Raises TimeoutError after ``limit`` seconds, those left out in which this host slept."""
    answer = asyncio.ensure_future(awaited(call))
    try:
        for _ in range(math.ceil(limit / SIGN_SECONDS)):
            await asyncio.wait([answer], timeout=SIGN_SECONDS)
            if answer.done():
                return answer.result()
        raise TimeoutError
    finally:
        answer.cancel()
