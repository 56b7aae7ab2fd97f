"""Restarts the quorum server when it fails or the minimum quorum size changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from monarch_titan.control.contracts import LighthouseServer
from monarch_titan.control.events import Event, LighthouseFailed
from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.errors import one_line
from monarch_titan.runtime.tasks import ConditionSignal, finish_uncancelled, first_result
from monarch_titan.runtime.timeouts import LAST_ANSWER_SECONDS


class LighthouseSupervisor:
    """The quorum server of a run, across restarts.

    Args:
        start: starts a server, given the attempt and the minimum quorum size.
        needed: returns the current minimum quorum size.
        announce: notifies all replicas of the next attempt.
        log: receives every event, in order.
        is_patient: returns whether failed starts are repeated beyond ``max_failures``.
    """

    def __init__(
        self,
        start: Callable[[int, int], Awaitable[LighthouseServer]],
        needed: Callable[[], int],
        announce: Callable[[], Awaitable[None]],
        policy: RecoveryPolicy,
        changes: ConditionSignal,
        log: Callable[[Event], None],
        is_patient: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_patient = is_patient
        self._start = start
        self._needed = needed
        self._announce = announce
        self._policy = policy
        self._changes = changes
        self._log = log
        self.attempt = 0
        self._min_quorum = 0
        """Minimum quorum size of the running server."""

    async def start(self) -> LighthouseServer:
        """Start the server for the current attempt."""
        self._min_quorum = self._needed()
        return await self._start(self.attempt, self._min_quorum)

    async def keep(self, server: LighthouseServer | None) -> None:
        """Start the server if None, restart it when needed. Raises after ``max_failures`` failed starts in a row."""
        server = server or await self._start_with_retries()
        while True:
            try:
                cause = await first_result(server.run(), self._until_quorum_size_changes())
                if cause is not None:
                    self._log(LighthouseFailed(cause=cause))
            finally:
                await finish_uncancelled(server.stop())
            # A rank that heard of the next attempt before this server's last answer would give that quorum another id.
            await asyncio.sleep(LAST_ANSWER_SECONDS)
            await self._next_attempt()
            server = await self._start_with_retries()

    async def _next_attempt(self) -> None:
        self.attempt += 1
        await self._announce()

    async def _start_with_retries(self) -> LighthouseServer:
        failures = 0
        while True:
            try:
                return await self.start()
            except Exception as error:
                failures += 1
                if failures >= self._policy.max_failures and not self._is_patient():
                    raise
                self._log(LighthouseFailed(cause=f"it cannot be started: {one_line(error)}"))
            await asyncio.sleep(self._policy.delay(failures))
            await self._next_attempt()

    async def _until_quorum_size_changes(self) -> None:
        await self._changes.until(lambda: self._needed() != self._min_quorum)
