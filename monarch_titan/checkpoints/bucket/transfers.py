"""Divides the files of an upload or a download among the run's hosts, which all see the run's folder.

Files move in rounds. Each round takes the hosts that are there, so the next one divides the share of a lost host among
the others. Without a host that reaches the bucket, the controller's host does the same work.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from monarch_titan.checkpoints.bucket.layout import read_history
from monarch_titan.checkpoints.bucket.mover import ObjectContent, TransferResult, TransferShare, run_mover
from monarch_titan.checkpoints.bucket.objects import TRANSFERS, BucketError
from monarch_titan.checkpoints.bucket.run_bucket import RunBucket
from monarch_titan.control.events import Event, FallbackUsed
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import (
    FIRST_MOVER_SECONDS,
    MAX_MOVER_PAUSE_SECONDS,
    MOVER_PAUSE_SECONDS,
    OTHER_MOVERS_SECONDS,
)

SHARE_BYTES = 16 * 2**30
"""A share is full at this size, once it has a file for each parallel transfer. A lost host costs at most one share."""

SHARE_FILES = 500
"""The most files in a share. Their hashes must fit into one message of an agent."""

POLL_SECONDS = 0.2


class TransferHost(Protocol):
    """A host that can move shares."""

    name: str

    async def move(self, share: Path) -> TransferResult:
        """Move the share in a file. The outcome of a lost host is empty."""


@dataclass(frozen=True, kw_only=True, slots=True)
class _Pause:
    """The time for which a host that has failed gets no share."""

    seconds: float
    end: float


class BucketTransfers:
    """Moves files between a run's folder and its bucket.

    Args:
        hosts: returns the hosts that the run has now.
        expected: the number of hosts that it asks for; 0 for a local run.
    """

    def __init__(
        self,
        remote: RunBucket,
        hosts: Callable[[], Sequence[TransferHost]],
        expected: int,
        log: Callable[[Event], None],
    ) -> None:
        self._remote = remote
        self._hosts = hosts
        self._expected = expected
        self._log = log
        self._pauses: dict[TransferHost, _Pause] = {}
        self._gathered = False
        self._ending = False
        self.without_hosts = False
        """Whether the controller's host is moving files."""

    def note_end(self) -> None:
        """Wait for no host any more, and try none again that has failed: a scheduler's grace period may be running."""
        self._ending = True

    async def move(
        self, step_name: str, contents: Iterable[ObjectContent], done: Callable[[TransferResult], None], *, upload: bool
    ) -> None:
        """Move objects of a step, and give each share's outcome to ``done``. Raises OSError."""
        left = {content.sha256: content for content in contents}
        if left:
            await self._wait_for_hosts()
        while left:
            hosts = self._usable_hosts()[: len(left)]
            movers = [host.move for host in hosts] or [self._move_here]
            shares = divide(left.values(), len(movers))
            paths = await run_in_thread(functools.partial(self._write_shares, step_name, shares, upload=upload))
            outcomes = await asyncio.gather(*(move(path) for move, path in zip(movers, paths, strict=True)))
            await run_in_thread(lambda files=paths: [path.unlink(missing_ok=True) for path in files])
            for outcome in outcomes:
                done(outcome)
                for sha256 in (*outcome.arrived, *outcome.damaged):
                    del left[sha256]
            if hosts:
                await self._note_outcomes(dict(zip(hosts, outcomes, strict=True)))
            elif outcomes[0].error:
                self._pauses.clear()  # the hosts were not at fault
                raise BucketError(outcomes[0].error)

    async def _wait_for_hosts(self) -> None:
        """Wait a little for the hosts of a start, or the first to arrive would get all files."""
        if not self._expected or (self._gathered and self._hosts()):
            return
        if await self._until_hosts(1, FIRST_MOVER_SECONDS):
            await self._until_hosts(self._expected, OTHER_MOVERS_SECONDS)
            self._gathered = True

    async def _until_hosts(self, count: int, seconds: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while len(self._hosts()) < count and not self._ending:
                    await asyncio.sleep(POLL_SECONDS)
        return len(self._hosts()) >= count

    def _usable_hosts(self) -> list[TransferHost]:
        hosts = self._hosts()
        now = asyncio.get_running_loop().time()
        self._pauses = {host: self._pauses[host] for host in hosts if host in self._pauses}
        paused = {host for host, pause in self._pauses.items() if self._ending or now < pause.end}
        return [host for host in hosts if host not in paused]

    def _write_shares(self, step_name: str, shares: list[list[ObjectContent]], *, upload: bool) -> list[Path]:
        folder = self._remote.folder
        run = folder.history().run
        paths = [folder.transfers / f"{secrets.token_hex(8)}.json" for _ in shares]
        for path, contents in zip(paths, shares, strict=True):
            share = TransferShare(
                url=self._remote.bucket.url, run=run, step_name=step_name, upload=upload, contents=contents
            )
            share.write(path)
        return paths

    async def _move_here(self, share: Path) -> TransferResult:
        self.without_hosts = True
        try:
            return await run_mover(share)
        finally:
            self.without_hosts = False

    async def _note_outcomes(self, outcomes: dict[TransferHost, TransferResult]) -> None:
        """Pause the hosts that have failed without moving a file. Raises OSError if the bucket fails for us too."""
        bucket = self._remote.bucket
        if any(outcome.error for outcome in outcomes.values()):
            await run_in_thread(lambda: read_history(bucket))
        for host, outcome in outcomes.items():
            before = self._pauses.pop(host, None)
            if outcome.arrived or outcome.damaged:
                continue
            seconds = MOVER_PAUSE_SECONDS if before is None else min(2 * before.seconds, MAX_MOVER_PAUSE_SECONDS)
            self._pauses[host] = _Pause(seconds=seconds, end=asyncio.get_running_loop().time() + seconds)
            if outcome.error and before is None:
                instead = "other hosts move its files, or else the controller, which is slower"
                reason = f"this host cannot use {bucket.url} ({outcome.error}); {instead}"
                self._log(FallbackUsed(hosts=[host.name], subject="bucket", reason=reason))


def divide(contents: Iterable[ObjectContent], count: int) -> list[list[ObjectContent]]:
    """Return the shares of one round, of about equal size. Contents that do not fit wait for the next round."""
    shares: list[list[ObjectContent]] = [[] for _ in range(count)]
    sizes = dict.fromkeys(range(count), 0)
    for content in sorted(contents, key=lambda content: -content.size):
        if not sizes:
            break
        smallest = min(sizes, key=lambda index: (sizes[index], len(shares[index])))
        shares[smallest].append(content)
        sizes[smallest] += content.size
        files = len(shares[smallest])
        if files >= SHARE_FILES or (files >= TRANSFERS and sizes[smallest] >= SHARE_BYTES):
            del sizes[smallest]
    return shares
