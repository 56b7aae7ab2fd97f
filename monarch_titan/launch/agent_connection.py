"""A job of a scheduler and its hosts, as far as they have called.

The connection between a host and the controller, by which each of them knows that the other lives.

``hosts.json`` in a run's folder: where its controller is, for the hosts that its jobs run on.

Only its owner can read it: it holds the word by which the controller knows them.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from monarch_titan.control.files import write_whole

ANSWER_SECONDS = 3.0
"""How long a host may take to say how a process has ended."""


@dataclass(eq=False, kw_only=True, slots=True)
class Host:
    """One that has called."""

    name: str
    line: AgentConnection
    devices: list[str]
    """Names of its accelerators, as far as somebody has looked."""
    address: str
    port: int
    """Of its Monarch worker."""
    start: list[str]
    """The command that starts a process there."""
    lost: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    asked: dict[int, asyncio.Future[int | None]] = field(default_factory=dict)
    """Process id -> its exit code, which the host tells when it has ended."""

    def end_of(self, pid: int) -> asyncio.Future[int | None]:
        """Done when a process there has ended, with its exit code if it was forked there."""
        answer = self.asked[pid] = asyncio.get_running_loop().create_future()
        self.line.say(watch=pid)
        return answer

    def note_end(self, pid: int, code: int | None) -> None:
        """The host has told how a process ended."""
        if (answer := self.asked.get(pid)) is not None and not answer.done():
            answer.set_result(code)

    async def exit_code(self, pid: int) -> int | None:
        """Of a process that has ended there; None where the host does not know it."""
        answer = self.asked.get(pid) or self.end_of(pid)
        with contextlib.suppress(TimeoutError):
            code = await asyncio.wait_for(asyncio.shield(answer), ANSWER_SECONDS)
            del self.asked[pid]  # another process may have its id one day
            return code
        return None


@dataclass(eq=False, slots=True)
class Job:
    """One submission to the scheduler, for as many hosts as a replica needs."""

    name: str
    number: str
    hosts: dict[int, Host | None] = field(default_factory=dict)
    """None for those that have called and do not serve yet."""
    lent: bool = False
    lost: bool = False
    """Whether its hosts have called and are gone since."""
    unfit: str | None = None
    """Which of its hosts cannot train this run, and why."""
    ill: tuple[str, str] | None = None
    """Which of its hosts can train nothing, and why: another one may do better."""
    successor: Job | None = None
    """The job that its replica moves to when its time is nearly up."""

    def serving(self, count: int) -> list[Host]:
        """Its hosts in order, once there are so many; none before."""
        hosts = [host for place in range(count) if (host := self.hosts.get(place)) is not None]
        return hosts if len(hosts) == count else []


def counted(devices: list[str]) -> str:
    """Names of accelerators in a few words: ``8 x MI325X``."""
    return ", ".join(f"{count} x {name}" for name, count in Counter(devices).items())


BEAT_SECONDS = 0.5
"""How often both ends say that they live."""

SILENCE_SECONDS = 5.0
"""Whoever says nothing for so long is lost to the other end. Time in which this machine stood still is left out."""

DOUBT_SECONDS = 1.0
"""After which it is asked whether the other end can be reached at all: it may only be busy."""


class LineLost(Exception):
    """The other end is gone; the message says how one knows."""


class AgentConnection:
    """One end of it: messages are JSON objects, a line each."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._beating = asyncio.create_task(self._beat())
        self.heard = time.monotonic()
        """When the other end last gave a sign of life."""

    @property
    def own_address(self) -> str:
        """Of the interface that leads to the other end."""
        return self._writer.get_extra_info("sockname")[0]

    def say(self, **message: Any) -> None:
        """Send a message, unless the other end is gone: whoever listens to it hears of that."""
        with contextlib.suppress(OSError):
            self._writer.write(json.dumps(message).encode() + b"\n")

    async def hear(self, cut_off: Callable[[], Awaitable[bool]] | None = None) -> dict[str, Any]:
        """The next message. Raises LineLost when there will be none, ValueError when it is not ours.

        Args:
            cut_off: finds out whether the other end is, once there is reason to doubt.
        """
        while not (message := json.loads(await self._next(cut_off))):
            pass
        return dict(message)

    async def _next(self, cut_off: Callable[[], Awaitable[bool]] | None) -> bytes:
        coming = asyncio.ensure_future(self._reader.readline())
        try:
            for beat in range(1, 1 + math.ceil(SILENCE_SECONDS / BEAT_SECONDS)):
                await asyncio.wait([coming], timeout=BEAT_SECONDS)
                doubtful = beat * BEAT_SECONDS >= DOUBT_SECONDS and not coming.done()
                if doubtful and cut_off is not None and await cut_off() and not coming.done():
                    raise LineLost("it cannot be reached")
                if coming.done():
                    if line := coming.result():
                        self.heard = time.monotonic()
                        return line
                    raise LineLost("its line closed")
            raise LineLost(f"no sign of life for {SILENCE_SECONDS:g} s")
        except OSError as error:
            raise LineLost(f"its line broke: {error.strerror}") from error
        finally:
            coming.cancel()

    async def _beat(self) -> None:
        while True:
            self.say()
            await asyncio.sleep(BEAT_SECONDS)

    def close(self) -> None:
        """Hang up: the other end hears it at once."""
        self._beating.cancel()
        self._writer.close()


FILE = "hosts.json"


@dataclass(kw_only=True, slots=True)
class ControllerEndpoint:
    """What a host and a controller that is started again must know."""

    address: str
    port: int
    word: str
    jobs: dict[str, str] = field(default_factory=dict)
    """Name of a job -> what its scheduler calls it."""

    @classmethod
    def read(cls, folder: Path) -> ControllerEndpoint | None:
        """That of a run's folder; None where there is none that can be used."""
        try:
            return cls(**json.loads((folder / FILE).read_text(encoding="utf-8")))
        except (OSError, ValueError, TypeError):
            return None

    def write(self, folder: Path) -> None:
        """Replace the one that is there."""
        write_whole(folder / FILE, json.dumps(dataclasses.asdict(self)), mode=0o600)

    @staticmethod
    def remove(folder: Path) -> None:
        """Nobody is to call any more."""
        with contextlib.suppress(OSError):
            (folder / FILE).unlink()
