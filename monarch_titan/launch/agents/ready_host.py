"""The controller's record of a host whose agent is ready."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from monarch_titan.checkpoints.bucket.mover import TransferResult
from monarch_titan.launch.agents.session import ReliableSession
from monarch_titan.launch.network.probe import ProbeAddress
from monarch_titan.runtime.timeouts import (
    EXIT_CODE_SECONDS,
    GPU_CHECK_SECONDS,
)


@dataclass(eq=False, kw_only=True, slots=True)
class ReadyHost:
    """A host whose agent is connected and ready."""

    name: str
    """The scheduler's name for the host."""
    hostname: str
    connection: ReliableSession
    devices: list[str]
    """Names of its GPUs; empty if they were not checked."""
    address: str
    port: int
    """Port of its Monarch worker."""
    start: list[str]
    """Command that starts a process on the host."""
    probe: ProbeAddress
    rdma_fault: str = ""
    """Description of its RDMA cards that cannot be opened."""
    fallbacks: dict[str, str] = field(default_factory=dict)
    """Subject -> reason, as in ``FallbackUsed``."""
    lost: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    memory_kill: asyncio.Future[str] | None = None
    """Once it is lost: the message if a memory limit has killed it, and else ""."""
    rejected: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    """Set when the host has dropped off the data network."""
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when its agent has had SIGTERM and stays for a checkpoint."""
    exits: dict[int, asyncio.Future[int | None]] = field(default_factory=dict)
    """Process id -> exit code, set when the agent reports the exit."""
    starts: dict[str, asyncio.Future[int]] = field(default_factory=dict)
    """A start of a replica -> the exit code of its first process that ends."""
    moves: dict[str, asyncio.Future[TransferResult]] = field(default_factory=dict)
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

    async def move(self, share: Path) -> TransferResult:
        """Let the agent upload or download a share of a checkpoint; implements ``transfers.TransferHost``."""
        moved = self.moves[str(share)] = asyncio.get_running_loop().create_future()
        self.connection.send(move=str(share))
        await asyncio.wait([moved, self.lost], return_when=asyncio.FIRST_COMPLETED)
        return moved.result() if moved.done() else TransferResult()

    def record_move(self, moved: str, outcome: dict[str, Any]) -> None:
        self.moves.pop(moved).set_result(TransferResult(**outcome))

    def watch(self, pid: int) -> asyncio.Future[int | None]:
        """Ask the agent to report the exit of a process. The result is None unless the fork server started it."""
        exited = self.exits[pid] = asyncio.get_running_loop().create_future()
        self.connection.send(watch=pid)
        return exited

    async def first_exit(self, start: str) -> int:
        """Wait until the agent reports that a process of a start has ended, and return its exit code."""
        self.starts[start] = asyncio.get_running_loop().create_future()
        try:
            self.connection.send(start=start)
            return await self.starts[start]
        finally:
            del self.starts[start]

    def record_first_exit(self, failed_start: str, code: int) -> None:
        if (exited := self.starts.get(failed_start)) is not None and not exited.done():
            exited.set_result(code)

    def record_exit(self, pid: int, code: int | None) -> None:
        if (exited := self.exits.get(pid)) is not None and not exited.done():
            exited.set_result(code)

    async def exit_code(self, pid: int) -> int | None:
        """Return the exit code of a dead process, or None if the agent does not know it."""
        exited = self.exits.get(pid) or self.watch(pid)
        with contextlib.suppress(TimeoutError):
            code = await asyncio.wait_for(asyncio.shield(exited), EXIT_CODE_SECONDS)
            self.exits.pop(pid, None)  # process ids are reused
            return code
        return None


def describe_gpus(devices: list[str]) -> str:
    """Summarize GPU names, as in ``8 x MI325X``."""
    return ", ".join(f"{count} x {name}" for name, count in Counter(devices).items())
