"""The session between a ready host and the controller, which outlives its TCP connections.

After a silence the agent connects again, because TCP's retransmissions back off to minutes. Each end then states how
many messages it has received, and the other resends the rest. ``launch.agents.host_watch`` has the controller's end.
"""

from __future__ import annotations

import abc
import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from monarch_titan import upstream
from monarch_titan.launch.agents.agent_connection import (
    AgentConnection,
    ConnectionClosed,
    ConnectionLost,
    ControllerEndpoint,
)
from monarch_titan.launch.agents.leases import LeaseState, SessionLease
from monarch_titan.runtime.tasks import first_result, run_in_thread
from monarch_titan.runtime.timeouts import (
    HEARTBEAT_SECONDS,
    LEASE_RENEWAL_SECONDS,
    ORPHAN_SAVE_SECONDS,
    REJOIN_SECONDS,
    RETRANSMIT_SECONDS,
)

DISMISSED = "it has dismissed this host"


def monarch_timeouts(timeout: float) -> dict[str, str]:
    """Return the variables with which Monarch outlasts ``monarch.controller_timeout_seconds``."""
    return upstream.monarch_run_timeouts(cut=timeout + RETRANSMIT_SECONDS, save=ORPHAN_SAVE_SECONDS)


class ReliableSession(abc.ABC):
    """One end of a session. Delivers each message once and in order."""

    def __init__(self, connection: AgentConnection) -> None:
        self.connection = connection
        self.received = 0
        self._sent: list[dict[str, Any]] = []  # a few per start of a replica
        self._inbox: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue()
        self.reading = asyncio.create_task(self._read(connection))
        self._watching = asyncio.create_task(self._watch())
        self._watching.add_done_callback(lambda _: self._inbox.put_nowait(None))

    def send(self, **message: Any) -> None:
        """Send a message, now or after the next reconnection."""
        self._sent.append(message)
        self.connection.send(**message)

    async def receive(self) -> dict[str, Any]:
        """Return the next message. Raises ConnectionLost when the session has ended."""
        if (message := await self._inbox.get()) is None:
            raise ConnectionLost("connection lost" if self._watching.cancelled() else self._watching.result())
        return message

    @property
    def was_closed(self) -> bool:
        """Whether the other end has closed the connection. If its process has died, its machine is alive."""
        return self.reading.done() and not self.reading.cancelled() and self.reading.result()

    def close(self) -> None:
        """End the session."""
        self._watching.cancel()
        self.disconnect()

    def disconnect(self) -> None:
        self.reading.cancel()
        self.connection.close()

    def continue_on(self, connection: AgentConnection, delivered: int) -> None:
        """Switch to a new connection, whose other end has received our first ``delivered`` messages."""
        self.disconnect()
        self.connection = connection
        self.reading = asyncio.create_task(self._read(connection))
        for message in self._sent[delivered:]:
            connection.send(**message)

    async def _read(self, connection: AgentConnection) -> bool:
        """Queue messages until the connection fails. Return whether the other end closed it."""
        try:
            while True:
                self._inbox.put_nowait(await connection.receive())
                self.received += 1
        except (ConnectionLost, ValueError) as error:
            connection.close()
            return isinstance(error, ConnectionClosed)

    @abc.abstractmethod
    async def _watch(self) -> str:
        """Wait until the other end has to be given up, and return the reason."""


class AgentSession(ReliableSession):
    """The agent's end. It outlasts a cut network, and ends with a checkpoint if the controller does not return.

    Args:
        name: identifies the session when reconnecting.
        timeout: seconds for which the controller may be unreachable.
        save: lets the trainers save, given the reason.
    """

    def __init__(
        self,
        connection: AgentConnection,
        endpoint: ControllerEndpoint,
        *,
        name: str,
        lease: SessionLease,
        timeout: float,
        save: Callable[[str], Awaitable[None]],
    ) -> None:
        super().__init__(connection)
        self._endpoint = endpoint
        self._name = name
        self._lease = lease
        self._timeout = timeout
        self._save = save
        self._short_timeout = False

    def shorten_timeout(self) -> None:
        """Wait as briefly as possible for an absent controller from now on, because this host is about to be killed."""
        self._short_timeout = True

    async def _watch(self) -> str:
        while True:
            closed = await self.reading
            if (reason := await first_result(self._reconnect(closed=closed), self._renew_lease())) is not None:
                break
        if reason != DISMISSED:
            await self._save(reason)
        return reason

    async def _reconnect(self, *, closed: bool) -> str | None:
        """Return None once the session continues, or the reason to give up.

        One replica's request to end reaches all replicas. So we wait REJOIN_SECONDS longer than a live controller,
        which has excluded this host from the quorum by then.
        """
        now = asyncio.get_running_loop().time
        while (silence := now() - self.connection.last_received) < self._timeout + REJOIN_SECONDS:
            if self._short_timeout and silence > REJOIN_SECONDS:
                return "unreachable, and the job was stopped"
            try:
                return await self._resume(await self._endpoint.connect())
            except ConnectionRefusedError:
                if closed and silence > REJOIN_SECONDS:  # a refusal alone may come from a firewall
                    return "its process has died"
            except (OSError, ConnectionLost, ValueError, KeyError):
                pass
            await asyncio.sleep(HEARTBEAT_SECONDS)
        return f"unreachable for monarch.controller_timeout_seconds ({self._timeout:g})"

    async def _resume(self, connection: AgentConnection) -> str | None:
        try:
            connection.send(resume=self._name, received=self.received)
            if (delivered := (await connection.receive())["received"]) is None:
                return DISMISSED
            self.continue_on(connection, delivered)
            return None
        finally:
            if connection is not self.connection:
                connection.close()

    async def _renew_lease(self) -> str:
        while (state := await run_in_thread(self._lease.renew)) is LeaseState.HELD:
            await asyncio.sleep(LEASE_RENEWAL_SECONDS)
        return DISMISSED if state is None else "a new controller has started"
