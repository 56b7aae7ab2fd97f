"""The data files of one rank in a checkpoint: its own, and the shares of the state that all replicas have in common.

Up to ``MAX_SHARES`` replicas write one share each, and all make hard links to the shares of the same rank of their
peers. So the disk has them once, and yet every replica's folder is complete by itself: it can be copied, moved and
deleted like any other. With more replicas, the owner of share 0 also collects the data positions of all.

A replica waits only until a deadline. It writes a share itself if the owner has failed, is late or has other bytes, or
if links are not possible. Everything that a peer waits for is written before its writer waits for more than positions,
and those are offered first. So no two replicas can wait for each other.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import logging
import os
import shutil
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, BinaryIO, cast

import torch
import xxhash

from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import sync_paths, write_atomically
from monarch_titan.runtime.timeouts import SHARE_WAIT_SECONDS
from monarch_titan.snapshots.serialization import as_bytes

logger = logging.getLogger(__name__)

MAX_SHARES = 8
"""Each replica has a name for each share, so one share per replica would cost the square of the replicas."""
WRITE_BYTES = 2**23
SYNC_BYTES = 2**28
"""Bytes between two calls of fsync. A single fsync at the file's end could take so long that it looks like a hang."""
FIRST_POLL_SECONDS = 0.02
LONGEST_POLL_SECONDS = 1.0
NOTE = ".note"
"""Ending of the small files in which a rank tells its peers about its share and its data positions."""
POSITIONS = "positions"
ALL_POSITIONS = "all_positions"


@dataclass(frozen=True, kw_only=True, slots=True)
class CheckpointItem:
    """One value of a checkpoint."""

    name: str
    """Its key. A tensor's shard is the same in the same rank of all replicas, so it needs no other name."""
    value: Callable[[], Any]
    """Returns a CPU tensor or another object to save, or bytes that are already its saved form."""
    size: int = 0
    equal: bool = False
    """Whether all replicas must have the same bytes. If not, those of any replica will do."""
    for_controller: bool = False
    """Whether the controller may have to read it, and so needs it in a file without tensors."""


@dataclass(frozen=True, kw_only=True, slots=True)
class WrittenFile:
    """A complete data file."""

    name: str
    size: int
    sha256: str
    spans: list[tuple[int, int]]
    """Offset and length of each item."""


@dataclass(frozen=True, kw_only=True, slots=True)
class SavingPeer:
    """A replica that saves the same step."""

    folder: Path
    is_done: Callable[[], bool]
    """Returns whether it writes no further share into that folder."""


class SaveActivity:
    """The progress of a save, for hang detection. The writing thread changes it, and the training thread reads it."""

    def __init__(self) -> None:
        self.bytes = 0
        """Bytes that the disk has taken. Nothing else counts as progress."""
        self.uses_disk = False
        """False while the rank waits for the other ranks, which watch themselves."""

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

    def __init__(self, file: BinaryIO, activity: SaveActivity) -> None:
        self._file = file
        self._activity = activity
        self.size = 0
        self.sha256 = hashlib.sha256()
        self._synced = 0
        self.error: OSError | None = None
        """The first error, which ``torch.save`` would hide behind one of its own."""

    def write(self, data: bytes | memoryview) -> int:
        view = memoryview(data).cast("B")
        try:
            for start in range(0, len(view), WRITE_BYTES):
                chunk = view[start : start + WRITE_BYTES]
                self._file.write(chunk)
                self.sha256.update(chunk)
                self.size += len(chunk)
                self._activity.bytes += len(chunk)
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


def write_file(path: Path, items: Sequence[CheckpointItem], activity: SaveActivity) -> WrittenFile:
    """Write items as ``torch.distributed.checkpoint`` does. Raises OSError."""
    spans = []
    with path.open("xb") as stream:  # an existing file could be a link to a peer's
        file = _HashingFile(stream, activity)
        for item in items:
            start = file.size
            value = item.value()
            try:
                if isinstance(value, bytes):
                    file.write(value)
                else:
                    torch.save(value, cast(BinaryIO, file))
            except RuntimeError as error:
                raise file.error or error from None
            spans.append((start, file.size - start))
        file.sync()
    return WrittenFile(name=path.name, size=file.size, sha256=file.sha256.hexdigest(), spans=spans)


def divide(items: Sequence[CheckpointItem], shares: int) -> list[list[CheckpointItem]]:
    """Divide items into shares of about equal size. The moments of one parameter stay together."""
    groups: dict[str, list[CheckpointItem]] = {}
    for item in items:
        groups.setdefault(item.name if item.equal else item.name.rpartition(".")[0], []).append(item)
    result: list[list[CheckpointItem]] = [[] for _ in range(shares)]
    sizes = [0] * shares
    for size, name in sorted(
        ((sum(each.size for each in group), name) for name, group in groups.items()), reverse=True
    ):
        smallest = sizes.index(min(sizes))
        result[smallest] += groups[name]
        sizes[smallest] += size
    return result


@dataclass(frozen=True, kw_only=True, slots=True)
class SharedFiles:
    """Gets all data files of a rank into its replica's folder."""

    savers: Sequence[SavingPeer]
    """All replicas that save this step, in the same order in each of them."""
    own: int
    """The index of this replica among them."""
    rank: int
    occasion: str
    """An id that is the same in all savers, and distinguishes this save from an earlier save of the same step."""
    activity: SaveActivity
    longest_wait: float
    """Longest wait for the peers' shares, in seconds. Keep it below the hang limit of a save without progress."""

    def remove_old(self) -> None:
        """Remove the files that an earlier save of this step has left of this rank."""
        for path in sorted(self.savers[self.own].folder.glob(f"__{self.rank}_*"), reverse=True):
            path.unlink()

    @property
    def _owners(self) -> list[int]:
        """The index of the saver that writes each share. Ranks take turns, so that all hosts write about as much."""
        count = min(len(self.savers), MAX_SHARES)
        return [(self.rank * count + share) % len(self.savers) for share in range(count)]

    @property
    def _collector(self) -> int | None:
        """The saver that passes on the positions of all, unless each saver reads the notes of all anyway."""
        return self._owners[0] if len(self.savers) > MAX_SHARES else None

    def write(
        self, own: Sequence[CheckpointItem], common: Sequence[CheckpointItem]
    ) -> list[tuple[WrittenFile, Sequence[CheckpointItem]]]:
        """Write or link all files, and return each with its items. Raises OSError."""
        small = [item for item in own if item.for_controller]
        large = [item for item in own if not item.for_controller]
        began = time.monotonic()
        owners = self._owners
        shares = divide(common, len(owners))
        files: list[tuple[WrittenFile | None, Sequence[CheckpointItem]]] = []
        try:
            if self.own in owners:  # first: the peers wait for it
                index = owners.index(self.own)
                files.append((self._write_own_share(index, shares[index]), shares[index]))
            files.append((write_file(self._path(self.own, "0.distcp"), large, self.activity), large))
            if small:
                files.append((write_file(self._path(self.own, "0.positions"), small, self.activity), small))
        except OSError:
            if self.own == self._collector:
                self._tell(ALL_POSITIONS, pickled=None)
            raise
        now = time.monotonic()
        deadline = now + min(max(SHARE_WAIT_SECONDS, 2 * (now - began)), self.longest_wait)
        if self.own == self._collector:
            notes = [self._wait_for_note(saver, POSITIONS, deadline) for saver in range(len(self.savers))]
            self._tell(ALL_POSITIONS, pickled=[note["pickled"] for note in notes if note is not None])
        for index, (owner, items) in enumerate(zip(owners, shares, strict=True)):
            if owner != self.own:
                note = self._wait_for_note(owner, f"share{index}", deadline)
                if note is None and self.own not in owners:  # its own files do not tell how long a share takes
                    note = self._wait_while_growing(owner, f"share{index}", now + self.longest_wait)
                files.append((self._link(index, items, note) or self._write_share(index, items), items))
        if self._collector is not None:
            self._wait_for_note(self._collector, ALL_POSITIONS, deadline)
        return [(file, items) for file, items in files if file is not None]

    def offer_positions(self, positions: bytes) -> None:
        """Give the peers this rank's data positions. Call it before ``write``."""
        self._tell(POSITIONS, pickled=base64.b64encode(positions).decode())

    def offered_positions(self) -> list[bytes]:
        """Return the data positions that the peers have offered. Call it after ``write``, which waits for them."""
        collected = None if self._collector is None else self._note(self._collector, ALL_POSITIONS)
        if collected is not None and collected["pickled"] is not None:
            return list(map(base64.b64decode, collected["pickled"]))
        notes = (self._note(index, POSITIONS) for index in range(len(self.savers)) if index != self.own)
        return [base64.b64decode(note["pickled"]) for note in notes if note is not None]

    def _path(self, saver: int, name: str) -> Path:
        return self.savers[saver].folder / f"__{self.rank}_{name}"

    def _write_share(self, index: int, items: Sequence[CheckpointItem]) -> WrittenFile | None:
        return write_file(self._path(self.own, f"share{index}.distcp"), items, self.activity) if items else None

    def _write_own_share(self, index: int, items: Sequence[CheckpointItem]) -> WrittenFile | None:
        """Write this replica's share, then its note. A failed write also leaves a note, so that peers stop waiting."""
        name = f"share{index}"
        try:
            file = self._write_share(index, items)
        except OSError:
            with contextlib.suppress(OSError):
                self._path(self.own, f"{name}.distcp").unlink()  # makes room for the note
            self._tell(name, file=None)
            raise
        if len(self.savers) > 1:
            self._tell(name, file=file and asdict(file), contents=_contents(items))
        return file

    def _link(self, index: int, items: Sequence[CheckpointItem], note: dict[str, Any] | None) -> WrittenFile | None:
        """Link to a peer's share. Returns None if there is none to use."""
        if not (items and note and note["file"]):
            return None
        file = WrittenFile(**note["file"])
        reason = "a peer's is not the same"
        link = self.savers[self.own].folder / file.name
        if note["contents"] == _contents(items):
            try:
                os.link(self.savers[self._owners[index]].folder / file.name, link)
                sync_paths(link)
                if link.stat().st_size == file.size:  # the peer may have failed since its note, and be trying again
                    return file
            except OSError as error:
                reason = f"it cannot be linked: {error}"
            link.unlink(missing_ok=True)
        logger.warning("share %d of the checkpoint is written again, because %s", index, reason)
        return None

    def _tell(self, name: str, **values: Any) -> None:
        if len(self.savers) > 1:
            with contextlib.suppress(OSError):  # the peers do without it
                write_atomically(self._path(self.own, name + NOTE), json.dumps({"occasion": self.occasion, **values}))

    @shared_files.without_retries()
    def _note(self, saver: int, name: str) -> dict[str, Any] | None:
        """Return a peer's note of this save, or None if this host sees none yet."""
        path = self._path(saver, name + NOTE)
        try:
            note = json.loads(shared_files.read_file(path) or b"")
        except (OSError, ValueError):
            return None
        return note if note["occasion"] == self.occasion else None

    def _wait_for_note(self, saver: int, name: str, deadline: float) -> dict[str, Any] | None:
        """Return a peer's note, or None once the peer has ended or the deadline has passed."""
        pause = FIRST_POLL_SECONDS
        while True:
            over = self.savers[saver].is_done() or time.monotonic() > deadline
            if (note := self._note(saver, name)) is not None or over:
                return note
            time.sleep(pause := min(1.2 * pause, LONGEST_POLL_SECONDS))

    @shared_files.without_retries()
    def _wait_while_growing(self, saver: int, name: str, deadline: float) -> dict[str, Any] | None:
        """Return a peer's note about its share, or None once that file stands still or the deadline has passed."""
        last_size = None
        with contextlib.suppress(OSError):
            while (size := shared_files.size_of(self._path(saver, f"{name}.distcp"))) != last_size:
                last_size = size
                if note := self._wait_for_note(saver, name, min(time.monotonic() + SHARE_WAIT_SECONDS, deadline)):
                    return note
                if time.monotonic() > deadline:
                    break
        return None


def discard(folder: Path) -> None:
    """Remove the files of a save that has failed, manifests first. Its notes stay, for peers that are late."""
    for path in sorted(folder.glob("*"), key=lambda path: not path.name.startswith("seal-")):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        elif path.suffix != NOTE:
            with contextlib.suppress(OSError):
                path.unlink()
    with contextlib.suppress(OSError):
        folder.rmdir()


def _contents(items: Sequence[CheckpointItem]) -> str:
    """Return a hash of the items' names and sizes, and of the bytes that must be equal."""
    checksum = xxhash.xxh3_128()
    for item in items:
        checksum.update(f"{item.name} {item.size} ".encode())
        if item.equal:
            checksum.update(as_bytes(item.value()).numpy().data)
    return checksum.hexdigest()
