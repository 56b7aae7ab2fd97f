"""Heartbeat connection between a host agent and the controller, and the controller's record of a ready host.

An agent finds the controller in ``hosts.json`` in the run's folder. Each message is a JSON object on one line, and an
empty object is a heartbeat. A job can outlive its controller, so ``needs`` has the controller's versions, and an agent
of another version answers ``unfit``.

0. Agent: ``challenge``. Controller: its own ``challenge``, and a ``proof`` that it knows the token. Agent: ``proof``.
   An agent of version 0.1 skips this, and sends the token itself as ``word`` in its first message. It is always unfit.
1. Agent: ``job``, ``place`` (the host's index in the job), ``host``, ``hostname``.
2. Controller: ``start``, ``authority``, ``needs``, ``accelerators``, ``require_gpus``, ``network``, ``directory``;
   or ``release``.
3. Agent: ``address``, ``port``, ``start``, ``devices``, ``probe``, ``rdma_fault``, ``fallbacks``; or ``unfit``; or
   ``host_fault`` (a GPU is faulty, or a network interface is missing). A faulty host waits for ``release``, and
   connects anew for its next check.
4. Controller, at any time: ``watch``, ``signal``, ``stay`` (whether to serve on after SIGTERM), ``move`` (a share of an
   upload or a download), ``check`` or ``release``. Agent: ``pid`` with ``code``, ``moved`` with ``outcome``,
   ``checked``, ``stopping`` (it has had SIGTERM and stays), or ``leaves``.

Message 2 also has ``session`` and ``timeout``, and message 1 the ``previous`` session, if any. To continue a session,
the agent opens with ``resume`` and ``received``, and the controller answers ``received``: None if it is over.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import math
import secrets
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.bucket.mover import Outcome
from monarch_titan.launch.agents.ownership import OWNER, is_copy
from monarch_titan.launch.network.probe import Probe
from monarch_titan.runtime.files import write_atomically
from monarch_titan.runtime.timeouts import (
    CONNECT_SECONDS,
    EXIT_CODE_SECONDS,
    GPU_CHECK_SECONDS,
    HEARTBEAT_SECONDS,
    PROBE_AFTER_SECONDS,
    PROOF_SECONDS,
    SILENCE_SECONDS,
)

if TYPE_CHECKING:
    from monarch_titan.launch.agents.session import Session

HOSTS_FILE = "hosts.json"


class ConnectionLost(Exception):
    """The connection was closed, broke or timed out; the message says which."""


class ConnectionClosed(ConnectionLost):
    """The other end has closed the connection, or its process has died."""


class NotOurController(ConnectionError):
    """The program at the controller's port has not proved that it knows the run's secret."""


class AgentConnection:
    """One end of the connection. Sends heartbeats until it is closed."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._heartbeats = asyncio.create_task(self._send_heartbeats())
        self.last_received = asyncio.get_running_loop().time()
        """The event loop's time at the last message or heartbeat."""
        self.steady_since = self.last_received
        """Time since which no heartbeat was overdue."""

    @property
    def local_address(self) -> str:
        """Address of the local interface that the connection uses."""
        return self._writer.get_extra_info("sockname")[0]

    def send(self, **message: Any) -> None:
        """Send a message. Errors are ignored here, because ``receive`` reports a lost connection."""
        if not self._writer.is_closing():
            self._writer.write(json.dumps(message).encode() + b"\n")

    async def receive(self) -> dict[str, Any]:
        """Return the next message. Raises ConnectionLost, or ValueError for a malformed message."""
        while not (message := json.loads(await self._read_line())):
            pass
        return dict(message)

    async def _read_line(self) -> bytes:
        reading = asyncio.ensure_future(self._reader.readline())
        try:
            for _ in range(math.ceil(SILENCE_SECONDS / HEARTBEAT_SECONDS)):  # a suspension counts as one round
                await asyncio.wait([reading], timeout=HEARTBEAT_SECONDS)
                if reading.done():
                    if not (data := reading.result()).endswith(b"\n"):
                        raise ConnectionClosed("connection lost")
                    before = self.last_received
                    self.last_received = asyncio.get_running_loop().time()
                    if self.last_received - before >= PROBE_AFTER_SECONDS:
                        self.steady_since = self.last_received
                    return data
            raise ConnectionLost(f"no heartbeat for {SILENCE_SECONDS:g} s")
        except OSError as error:
            raise ConnectionClosed(f"connection lost: {error.strerror}") from error
        finally:
            reading.cancel()

    async def _send_heartbeats(self) -> None:
        while True:
            self.send()
            await asyncio.sleep(HEARTBEAT_SECONDS)

    def close(self) -> None:
        """Close the connection, which the other end notices at once."""
        self._heartbeats.cancel()
        self._writer.close()


@dataclass(kw_only=True, slots=True)
class ControllerEndpoint:
    """Contents of ``hosts.json``, for host agents and for a restarted controller.

    Only its owner can read the file, because the token authenticates agents.
    """

    address: str
    port: int
    token: str
    jobs: dict[str, str] = field(default_factory=dict)
    """Job name -> the scheduler's job id."""

    @classmethod
    def read(cls, folder: Path) -> ControllerEndpoint | None:
        """Read the file in a run's folder; return None if it is missing, corrupt or copied from another run."""
        if is_copy(folder):
            return None
        try:
            saved = dict(json.loads((folder / HOSTS_FILE).read_text(encoding="utf-8")))
            token = saved.pop("word")
            return cls(token=token, **saved)
        except (OSError, ValueError, TypeError, KeyError):
            return None

    async def connect(self) -> AgentConnection:
        """Connect to the controller, which must prove that it knows the token before we do. Raises OSError."""
        async with asyncio.timeout(CONNECT_SECONDS):
            connection = AgentConnection(*await asyncio.open_connection(self.address, self.port))
        with contextlib.ExitStack() as unless_proved:
            unless_proved.callback(connection.close)
            connection.send(challenge=(ours := secrets.token_hex(16)))
            with contextlib.suppress(ConnectionLost, ValueError, TypeError, KeyError):
                async with asyncio.timeout(PROOF_SECONDS):
                    answer = await connection.receive()
                if hmac.compare_digest(answer["proof"], self._proof("controller", ours, answer["challenge"])):
                    connection.send(proof=self._proof("agent", ours, answer["challenge"]))
                    unless_proved.pop_all()
                    return connection
        raise NotOurController(f"{self.address} port {self.port} has not answered with a proof of the run's secret")

    async def admit(self, connection: AgentConnection) -> dict[str, Any] | None:
        """Return an agent's first message, or None if it does not know the token. Raises as ``receive`` does."""
        async with asyncio.timeout(PROOF_SECONDS):
            first = await connection.receive()
            if "word" in first:
                return first if hmac.compare_digest(first["word"], self.token) else None
            theirs = first["challenge"]
            ours = secrets.token_hex(16)
            connection.send(challenge=ours, proof=self._proof("controller", theirs, ours))
            if not hmac.compare_digest((await connection.receive())["proof"], self._proof("agent", theirs, ours)):
                return None
        return await connection.receive()

    def _proof(self, role: str, *challenges: str) -> str:
        """Sign both challenges. With the port in it, a program at an earlier port cannot pass proofs on."""
        text = json.dumps([role, self.address, self.port, *challenges])
        return hmac.new(self.token.encode(), text.encode(), "sha256").hexdigest()

    def write(self, folder: Path) -> None:
        """Replace the file atomically."""
        saved = {"address": self.address, "port": self.port, "word": self.token, "jobs": self.jobs}
        write_atomically(folder / HOSTS_FILE, json.dumps(saved), mode=0o600)

    @staticmethod
    def is_removed(folder: Path) -> bool:
        """Return whether the file is missing, rather than unreachable."""
        try:
            return folder.is_dir() and not (folder / HOSTS_FILE).exists()
        except OSError:
            return False

    @staticmethod
    def remove(folder: Path) -> None:
        """Remove the file, so that agents stop connecting."""
        with contextlib.suppress(OSError):
            (folder / HOSTS_FILE).unlink()
            (folder / OWNER).unlink()


@dataclass(eq=False, kw_only=True, slots=True)
class Host:
    """A host whose agent is connected and ready."""

    name: str
    """The scheduler's name for the host."""
    hostname: str
    connection: Session
    devices: list[str]
    """Names of its GPUs; empty if they were not checked."""
    address: str
    port: int
    """Port of its Monarch worker."""
    start: list[str]
    """Command that starts a process on the host."""
    probe: Probe
    rdma_fault: str = ""
    """Description of its RDMA cards that cannot be opened."""
    fallbacks: dict[str, str] = field(default_factory=dict)
    """Subject -> reason, as in ``FallbackUsed``."""
    lost: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    rejected: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    """Set when the host has dropped off the data network."""
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when its agent has had SIGTERM and stays for a checkpoint."""
    exits: dict[int, asyncio.Future[int | None]] = field(default_factory=dict)
    """Process id -> exit code, set when the agent reports the exit."""
    moves: dict[str, asyncio.Future[Outcome]] = field(default_factory=dict)
    """File of a share -> its outcome, set when the agent reports it."""
    checked: asyncio.Future[str] | None = None

    async def check(self) -> str:
        """Repeat the check of the GPUs, and return their fault or ""."""
        if not self.devices:
            return ""
        checked = self.checked = asyncio.get_running_loop().create_future()
        self.connection.send(check=True)
        await asyncio.wait([checked, self.lost], timeout=2 * GPU_CHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        return checked.result() if checked.done() else ""

    def record_check(self, checked: str) -> None:
        if self.checked is not None and not self.checked.done():
            self.checked.set_result(checked)

    async def move(self, share: Path) -> Outcome:
        """Let the agent move a share of a checkpoint; implements ``bucket.transfers.Mover``."""
        moved = self.moves[str(share)] = asyncio.get_running_loop().create_future()
        self.connection.send(move=str(share))
        await asyncio.wait([moved, self.lost], return_when=asyncio.FIRST_COMPLETED)
        return moved.result() if moved.done() else Outcome()

    def record_move(self, moved: str, outcome: dict[str, Any]) -> None:
        self.moves.pop(moved).set_result(Outcome(**outcome))

    def watch(self, pid: int) -> asyncio.Future[int | None]:
        """Ask the agent to report the exit of a process. The result is None unless the fork server started it."""
        exited = self.exits[pid] = asyncio.get_running_loop().create_future()
        self.connection.send(watch=pid)
        return exited

    def record_exit(self, pid: int, code: int | None) -> None:
        if (exited := self.exits.get(pid)) is not None and not exited.done():
            exited.set_result(code)

    async def exit_code(self, pid: int) -> int | None:
        """Return the exit code of a dead process, or None if the agent does not know it."""
        exited = self.exits.get(pid) or self.watch(pid)
        with contextlib.suppress(TimeoutError):
            code = await asyncio.wait_for(asyncio.shield(exited), EXIT_CODE_SECONDS)
            del self.exits[pid]  # process ids are reused
            return code
        return None


def describe_gpus(devices: list[str]) -> str:
    """Summarize GPU names, as in ``8 x MI325X``."""
    return ", ".join(f"{count} x {name}" for name, count in Counter(devices).items())
