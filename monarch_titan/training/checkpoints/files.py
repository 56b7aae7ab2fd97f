"""The data files of one rank in a checkpoint: its own, and the shares of the state that all replicas have in common.

Each replica writes one share, and makes hard links to the shares of the same rank of its peers. So the disk has them
once, and yet every replica's folder is complete by itself: it can be copied, moved and deleted like any other. A
replica writes a peer's share too if that peer fails, falls silent or has other bytes, or if links are not possible.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import logging
import os
import threading
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import wait
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, BinaryIO, cast

import torch
import xxhash

from monarch_titan.runtime import tasks
from monarch_titan.runtime.files import write_atomically
from monarch_titan.runtime.timeouts import SHARE_SILENCE_SECONDS
from monarch_titan.store.snapshot import as_bytes

logger = logging.getLogger(__name__)

WRITE_BYTES = 2**23
SYNC_BYTES = 2**28
"""Bytes after which a file is synchronised. At its end alone, that could take so long that it looks like a hang."""
FIRST_POLL_SECONDS, LONGEST_POLL_SECONDS = 0.02, 1.0
BEATS = 4
"""Signs of life of a writing rank within ``SHARE_SILENCE_SECONDS``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Item:
    """One value of a checkpoint."""

    name: str
    """Its key. A tensor's shard is the same in the same rank of all replicas, so it needs no other name."""
    value: Callable[[], Any]
    """Returns a CPU tensor or another object to save, or bytes that are already its saved form."""
    size: int = 0
    equal: bool = False
    """Whether all replicas must have the same bytes. If not, those of any replica will do."""


@dataclass(frozen=True, kw_only=True, slots=True)
class File:
    """A complete data file."""

    name: str
    size: int
    sha256: str
    spans: list[tuple[int, int]]
    """Offset and length of each item."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Saver:
    """A replica that saves the same step."""

    folder: Path
    has_ended: Callable[[], bool]


class Activity:
    """The progress of a save, for hang detection. The writing thread changes it, and the training thread reads it."""

    def __init__(self) -> None:
        self.bytes = self.polls = 0
        self.uses_disk = False
        """False while the rank waits for the other ranks, which watch themselves."""

    @property
    def mark(self) -> tuple[int, int]:
        """Changes whenever the disk has answered."""
        return self.bytes, self.polls

    @contextlib.contextmanager
    def on_disk(self) -> Generator[None]:
        """Mark work on the disk."""
        self.uses_disk = True
        try:
            yield
        finally:
            self.uses_disk = False


class _HashingFile:
    """Hashes and counts the bytes on their way to a file."""

    def __init__(self, file: BinaryIO, activity: Activity) -> None:
        self._file, self._activity = file, activity
        self.size, self.sha256, self._synced = 0, hashlib.sha256(), 0
        self.error: OSError | None = None
        """The first error, which ``torch.save`` would hide behind one of its own."""

    def write(self, data: bytes | memoryview) -> int:
        view = memoryview(data).cast("B")
        try:
            for start in range(0, len(view), WRITE_BYTES):
                self._file.write(part := view[start : start + WRITE_BYTES])
                self.sha256.update(part)
                self.size += len(part)
                self._activity.bytes += len(part)
                if self.size >= self._synced + SYNC_BYTES:
                    self.sync()
        except OSError as error:
            self.error = self.error or error
            raise
        return len(view)

    def flush(self) -> None:
        """Do nothing: ``torch.save`` calls this after each item."""

    def sync(self) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())
        self._synced = self.size


def write_file(path: Path, items: Sequence[Item], activity: Activity) -> File:
    """Write items as ``torch.distributed.checkpoint`` does. Raises OSError."""
    spans = []
    with path.open("xb") as stream:  # an existing file could be a link to a peer's
        file = _HashingFile(stream, activity)
        for item in items:
            start, value = file.size, item.value()
            try:
                if isinstance(value, bytes):
                    file.write(value)
                else:
                    torch.save(value, cast(BinaryIO, file))
            except RuntimeError as error:
                raise file.error or error from None
            spans.append((start, file.size - start))
        file.sync()
    return File(name=path.name, size=file.size, sha256=file.sha256.hexdigest(), spans=spans)


def divide(items: Sequence[Item], shares: int) -> list[list[Item]]:
    """Divide items into shares of about equal size. The moments of one parameter stay together."""
    groups: dict[str, list[Item]] = {}
    for item in items:
        groups.setdefault(item.name if item.equal else item.name.rpartition(".")[0], []).append(item)
    result: list[list[Item]] = [[] for _ in range(shares)]
    sizes = [0] * shares
    for size, name in sorted(
        ((sum(each.size for each in group), name) for name, group in groups.items()), reverse=True
    ):
        result[index := sizes.index(min(sizes))] += groups[name]
        sizes[index] += size
    return result


class Shares:
    """Gets all shares of a rank into its replica's folder.

    Args:
        savers: all replicas that save this step, in the same order in each of them.
        own: the index of this replica among them.
        occasion: is the same in all of them, and tells this save from an earlier one of the same step.
    """

    def __init__(self, savers: Sequence[Saver], own: int, rank: int, occasion: str, activity: Activity) -> None:
        self._savers, self.own, self._rank, self._occasion, self._activity = savers, own, rank, occasion, activity
        self.count, self._silent = len(savers), set[int]()

    def remove_old(self) -> None:
        """Remove the files that an earlier save of this step has left of this rank."""
        for path in sorted(self._savers[self.own].folder.glob(f"__{self._rank}_*"), reverse=True):
            path.unlink()

    @contextlib.contextmanager
    def beating(self) -> Generator[None]:
        """Show the peers that this rank is at work. Its files do not grow while the disk takes their bytes."""
        path, over = self._beat_path(self.own), threading.Event()

        def beat() -> None:
            for number in itertools.count():
                with contextlib.suppress(OSError):  # the peers then write our share
                    path.write_text(str(number), encoding="ascii")
                if over.wait(SHARE_SILENCE_SECONDS / BEATS):
                    return path.unlink(missing_ok=True)

        beats = [tasks.start(beat, "checkpoint")] if self.count > 1 else []
        try:
            yield
        finally:
            over.set()
            wait(beats)

    def write(self, index: int, items: Sequence[Item]) -> File:
        """Write a share, and then the note with which peers can link to it."""
        path = self._path(self.own, index)
        file = write_file(path, items, self._activity)
        if self.count > 1:
            note = {"occasion": self._occasion, "contents": _contents(items), "file": asdict(file)}
            write_atomically(path.with_suffix(".json"), json.dumps(note))
        return file

    def get(self, index: int, items: Sequence[Item]) -> File:
        """Link to the share of the first replica from ``index`` on that writes it, which may be this one."""
        contents, writer = _contents(items), index
        while writer != self.own:
            note = self._wait_for_note(writer, index)
            if note is not None and note["contents"] != contents:
                logger.warning("share %d of the checkpoint is written again, because a peer's is not the same", index)
                break
            if note is not None:
                try:
                    os.link(self._path(writer, index), self._path(self.own, index))
                except OSError as error:
                    logger.warning(
                        "share %d of the checkpoint is written again, because it cannot be linked: %s", index, error
                    )
                    break
                return File(**note["file"])
            writer = (writer + 1) % self.count
        return self.write(index, items)

    def _path(self, saver: int, index: int) -> Path:
        return self._savers[saver].folder / f"__{self._rank}_share{index}.distcp"

    def _beat_path(self, saver: int) -> Path:
        return self._savers[saver].folder / f"__{self._rank}_writing"

    def _wait_for_note(self, saver: int, index: int) -> dict[str, Any] | None:
        """Return a peer's note about a share, or None once the peer has ended or has fallen silent."""
        beat, deadline, pause = None, 0.0, FIRST_POLL_SECONDS
        while True:
            over = saver in self._silent or self._savers[saver].has_ended()
            with contextlib.suppress(ValueError):
                note = json.loads(_read(self._path(saver, index).with_suffix(".json")))
                if note["occasion"] == self._occasion:
                    return note
            if beat != (beat := _read(self._beat_path(saver))):
                deadline = time.monotonic() + SHARE_SILENCE_SECONDS
            if over or time.monotonic() > deadline:
                self._silent.add(saver)
                return None
            self._activity.polls += 1
            time.sleep(pause := min(1.2 * pause, LONGEST_POLL_SECONDS))


def _contents(items: Sequence[Item]) -> str:
    """Return a hash of the items' names and sizes, and of the bytes that must be equal."""
    checksum = xxhash.xxh3_128()
    for item in items:
        checksum.update(f"{item.name} {item.size} ".encode())
        if item.equal:
            checksum.update(as_bytes(item.value()).numpy().data)
    return checksum.hexdigest()


def _read(path: Path) -> str:
    """Return a peer's file, or an empty string. Opening its folder makes NFS forget that it has not found the file."""
    try:
        os.close(os.open(path.parent, os.O_RDONLY))
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""
