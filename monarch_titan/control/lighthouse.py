"""Keeps a quorum server: restarts it when it is gone, and when a quorum needs another number of replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from monarch_titan.control.contracts import LighthouseServer
from monarch_titan.control.events import Event, LighthouseFailed
from monarch_titan.control.recovery import RecoveryPolicy
from monarch_titan.control.tasks import ConditionSignal, cancel, finish_uncancelled
from monarch_titan.errors import one_line


class Lighthouse:
    """The quorum server of a run, over all its attempts.

    Args:
        start: starts it, given the attempt and how many replicas a quorum needs.
        needed: how many that is now.
        announce: tells all replicas of the attempt that is next.
        log: takes every event, in order.
    """

    def __init__(
        self,
        start: Callable[[int, int], Awaitable[LighthouseServer]],
        needed: Callable[[], int],
        announce: Callable[[], Awaitable[None]],
        policy: RecoveryPolicy,
        changes: ConditionSignal,
        log: Callable[[Event], None],
    ) -> None:
        self._start, self._needed, self._announce = start, needed, announce
        self._policy, self._changes, self._log = policy, changes, log
        self.attempt = 0
        self._serves = 0
        """Replicas that the present one wants in a quorum."""

    async def start(self) -> LighthouseServer:
        """The server of the present attempt."""
        self._serves = self._needed()
        return await self._start(self.attempt, self._serves)

    async def keep(self, server: LighthouseServer) -> None:
        """Have there always be one; never returns. Raises what starting one raises as often as a replica may fail."""
        while True:
            try:
                cause = await self._end_of(server)
                if cause is not None:
                    self._log(LighthouseFailed(cause=cause))
            finally:
                await finish_uncancelled(server.stop())
            server = await self._next()

    async def _next(self) -> LighthouseServer:
        failures = 0
        while True:
            self.attempt += 1
            await self._announce()
            try:
                return await self.start()
            except Exception as error:
                failures += 1
                if failures == self._policy.max_failures:
                    raise
                self._log(LighthouseFailed(cause=f"it cannot be started: {one_line(error)}"))
            await asyncio.sleep(self._policy.delay(failures))

    async def _end_of(self, server: LighthouseServer) -> str | None:
        """Why it is gone; None when it is to be replaced."""
        run = asyncio.ensure_future(server.run())
        replace = asyncio.create_task(self._changes.until(lambda: self._needed() != self._serves))
        try:
            await asyncio.wait([run, replace], return_when=asyncio.FIRST_COMPLETED)
            return run.result() if run.done() else None
        finally:
            await cancel(run, replace)
