"""The controller's decision whether a silent host is dead, or the controller itself is cut off.

The other hosts are the witnesses. If at least half of all hosts are still heard, the silent one is lost within seconds.
Otherwise the silent hosts may be training together, and they get ``monarch.controller_timeout_seconds`` to reconnect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from monarch_titan.control.events import ControllerCutOff, ControllerReconnected, Event
from monarch_titan.launch.agents.agent_connection import AgentConnection
from monarch_titan.launch.agents.leases import SessionLease, wait_until_over
from monarch_titan.launch.agents.session import ReliableSession
from monarch_titan.runtime.tasks import first_result
from monarch_titan.runtime.timeouts import (
    HEARTBEAT_SECONDS,
    PROBE_AFTER_SECONDS,
    PROBE_SECONDS,
    REJOIN_SECONDS,
    SILENCE_SECONDS,
)


class HostWatch:
    """The sessions of all ready hosts.

    Args:
        timeout: seconds for which the controller may be cut off.
        log: receives every event.
    """

    def __init__(self, timeout: float, log: Callable[[Event], None]) -> None:
        self.timeout = timeout
        self._log = log
        self.sessions: dict[str, HostSession] = {}
        self._cut_off_since: float | None = None

    def resume(self, connection: AgentConnection, name: str, delivered: int) -> bool:
        """Continue a session on a new connection. Return whether the session has taken the connection."""
        if (session := self.sessions.get(name)) is None:
            connection.send(received=None)
            return False
        if session.silence > self.timeout:  # the host is about to save, and must not be dismissed
            return False
        session.resume(connection, delivered)
        if self._cut_off_since is not None and self.is_half(sum(each.heard for each in self.sessions.values())):
            self._log(ControllerReconnected(seconds=round(connection.last_received - self._cut_off_since, 1)))
            self._cut_off_since = None
        return True

    def is_half(self, hosts: int) -> bool:
        """Return whether this is at least half of all hosts."""
        return 2 * hosts >= len(self.sessions)

    def witnesses(self, since: float) -> list[AgentConnection]:
        """Return the working connections that were still heard well after ``since``, when another host fell silent."""
        heard = (each.connection for each in self.sessions.values() if each.heard)
        return [connection for connection in heard if connection.last_received >= since + PROBE_AFTER_SECONDS]

    def report_cut(self, since: float) -> None:
        """Log once per cut that most hosts are silent."""
        if self._cut_off_since is None:
            self._cut_off_since = since
            silent = sum(not each.heard for each in self.sessions.values())
            self._log(ControllerCutOff(silent=silent, hosts=len(self.sessions), timeout_seconds=self.timeout))

    def remove(self, name: str) -> None:
        """Forget a session that has ended."""
        self.sessions.pop(name, None)
        if all(each.heard for each in self.sessions.values()):
            self._cut_off_since = None


class HostSession(ReliableSession):
    """The controller's end of a session. It ends when the host is lost.

    Args:
        worker: address and port of the host's Monarch worker, for probes.
    """

    def __init__(
        self, connection: AgentConnection, hosts: HostWatch, *, name: str, lease: SessionLease, worker: tuple[str, int]
    ) -> None:
        super().__init__(connection)
        self._hosts = hosts
        self._name = name
        self._lease = lease
        self._worker = worker
        hosts.sessions[name] = self

    @property
    def silence(self) -> float:
        """Seconds since the host's last heartbeat."""
        return asyncio.get_running_loop().time() - self.connection.last_received

    @property
    def heard(self) -> bool:
        """Whether the host's heartbeats are on time."""
        return self.silence < PROBE_AFTER_SECONDS

    def resume(self, connection: AgentConnection, delivered: int) -> None:
        """Answer the host's request to continue on a new connection."""
        connection.send(received=self.received)
        self.continue_on(connection, delivered)

    def close(self) -> None:
        """End the session, and revoke the lease in case the host is alive but cannot hear us."""
        super().close()
        self._hosts.remove(self._name)
        self._lease.revoke()

    async def _watch(self) -> str:
        while True:
            await asyncio.wait([self.reading], timeout=max(0.0, PROBE_AFTER_SECONDS - self.silence))
            if self.reading.done() or not self.heard:
                since = self.connection.last_received
                if (cause := await first_result(self._judge(since), self._lease_expired(since))) is not None:
                    return cause

    async def _judge(self, since: float) -> str | None:
        """Return why a host that has been silent ``since`` then is lost, or None once it is heard again."""
        hosts = self._hosts
        witnessed = 0.0
        while self.connection.last_received == since:
            error = await probe(*self._worker)
            if self.connection.last_received != since:
                break
            refused = isinstance(error, ConnectionRefusedError)
            if refused and self.was_closed:
                return "connection lost"
            unreachable = error is not None and not refused
            witnesses = hosts.witnesses(since)
            # If the witnesses were interrupted too, our own link was down, and the hosts return one by one.
            steady = hosts.is_half(sum(witness.steady_since <= since for witness in witnesses))
            if (steady and (unreachable or self.silence > SILENCE_SECONDS)) or witnessed >= REJOIN_SECONDS:
                return "it cannot be reached" if unreachable else f"no heartbeat for {self.silence:.0f} s"
            if hosts.is_half(len(witnesses)):
                witnessed += HEARTBEAT_SECONDS
            elif self.silence > hosts.timeout:
                self.disconnect()
                await wait_until_over([self._lease])  # cancelling its job now would interrupt its checkpoint
                return f"unreachable for monarch.controller_timeout_seconds ({hosts.timeout:g})"
            elif self.silence > SILENCE_SECONDS:
                hosts.report_cut(since)
            await asyncio.sleep(HEARTBEAT_SECONDS)
        return None

    async def _lease_expired(self, since: float) -> str:
        """Wait until a silent host without enough witnesses stops renewing its lease too, and return the cause.

        If all of several hosts are silent, the cut more likely separates them from the file server as well.
        """
        alone = len(self._hosts.sessions) == 1
        while True:
            await asyncio.sleep(SILENCE_SECONDS)
            await wait_until_over([self._lease])
            witnesses = self._hosts.witnesses(since)
            if alone or any(witness.steady_since <= since for witness in witnesses):
                return "it cannot be reached"


async def probe(address: str, port: int) -> OSError | None:
    """Try to connect, and return the error if that fails. A host's kernel answers however busy its processes are."""
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            _, writer = await asyncio.open_connection(address, port)
    except OSError as error:  # includes TimeoutError
        return error
    writer.close()
    return None
