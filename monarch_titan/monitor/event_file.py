"""Reads ``events.jsonl`` incrementally, and fast enough for a run of several months."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

from monarch_titan.control import events
from monarch_titan.control.folder.event_log import SeenBatches
from monarch_titan.monitor.merged_events import parse, parse_merged
from monarch_titan.runtime import shared_files

BLOCK = 8 * 2**20
"""Bytes per read."""

MERGE_BYTES = BLOCK // 2
"""Step events are merged in reads larger than this."""

MERGED_STEPS = 64
"""The most steps in one merged event. A larger file has one for each of its MiB, and a chart still enough points."""


class EventFile:
    """Reads the events in a file, skipping lines that this version cannot parse. Raises OSError if it is missing.

    Args:
        merge_steps: whether to merge routine events in a long file, as ``merged_events`` describes.
    """

    def __init__(self, path: Path, *, merge_steps: bool = True) -> None:
        self._path = path
        self._file = shared_files.require(path, lambda path: path.open("rb"))
        self._merge_steps = merge_steps
        self._partial_line = b""
        self._seen_batches = SeenBatches()

    @property
    def read(self) -> int:
        """Bytes read so far."""
        return self._file.tell()

    @property
    def size(self) -> int:
        return os.fstat(self._file.fileno()).st_size

    @property
    def is_replaced(self) -> bool:
        """Whether the path has lost the events that were read, as after the deletion of its folder. Raises OSError."""
        try:
            present = self._path.stat()
            return not os.path.samestat(present, os.fstat(self._file.fileno())) or present.st_size < self.read
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):
                return True
            raise

    def new(self) -> Iterator[events.Event]:
        """Yield the events written since the last call, except an unterminated last line."""
        shared_files.refresh_content(self._path)
        steps = max(MERGED_STEPS, self.size // 2**20)
        while block := self._file.read(BLOCK):
            complete, newline, self._partial_line = (self._partial_line + block).rpartition(b"\n")
            if newline:
                merge = self._merge_steps and len(block) > MERGE_BYTES
                parsed = parse_merged(complete, steps) if merge else parse(complete.split(b"\n"))
                yield from map(self._seen_batches.restore, parsed)

    def rest(self) -> Iterator[events.Event]:
        """Yield the remaining events of a finished file, even if an editor has removed its final newline."""
        yield from self.new()
        yield from map(self._seen_batches.restore, parse([self._partial_line]))

    def close(self) -> None:
        self._file.close()
