"""Tracks skipped rows across dataloader workers and process crashes."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

import torch

from monarch_titan.data.documents import MAX_WARNINGS

# Rows stored per worker between two calls of ``take``. Further rows are only counted.
CAPACITY = 1000

# The first of these rows are stored with their reason, of at most this length.
REASONS = 8
REASON_BYTES = 1024


class SkippedRows:
    """Rows skipped by the processes of one dataloader, in shared memory.

    Args:
        workers: number of dataloader workers. With 0, this process reads the data itself.
        reasons: number of rows per worker that are stored with their reason.
    """

    def __init__(self, workers: int, reasons: int = REASONS) -> None:
        self._with_reason = reasons
        processes = max(1, workers)
        self._counts = torch.zeros(processes, dtype=torch.int64)
        self._taken = torch.zeros(processes, dtype=torch.int64)
        self._rows = torch.zeros(processes, CAPACITY, dtype=torch.int64)
        self._reasons = torch.zeros(processes, reasons, REASON_BYTES, dtype=torch.uint8)
        if workers:
            for tensor in (self._counts, self._taken, self._rows, self._reasons):
                tensor.share_memory_()
        self.reasons: dict[int, str] = {}
        """Row -> location and defect, for the first rows of the last ``take``."""

    def add(self, worker: int, row: int, why: str) -> None:
        """Record a skipped row. Called in the process that read it."""
        count = int(self._counts[worker])
        waiting = count - int(self._taken[worker])
        if waiting < CAPACITY:
            self._rows[worker, count % CAPACITY] = row
        if waiting < self._with_reason:
            text = f"{row} {why}".encode(errors="replace")[:REASON_BYTES].ljust(REASON_BYTES)
            self._reasons[worker, count % self._with_reason] = torch.frombuffer(bytearray(text), dtype=torch.uint8)
        self._counts[worker] = count + 1

    def should_report(self) -> bool:
        """Whether the count has grown by a tenth since the last ``take``, so that reports become rarer as it grows."""
        return int(self._counts.sum()) > 1.1 * int(self._taken.sum())

    def take(self) -> tuple[list[int], int]:
        """Return the rows skipped since the last call, and the number of further rows that were only counted."""
        rows = []
        more = 0
        self.reasons = {}
        for worker, count in enumerate(self._counts.tolist()):
            waiting = range(int(self._taken[worker]), count)
            more += len(waiting[CAPACITY:])
            rows += [int(self._rows[worker, number % CAPACITY]) for number in waiting[:CAPACITY]]
            for number in waiting[: self._with_reason]:
                text = bytes(self._reasons[worker, number % self._with_reason].tolist()).decode(errors="replace")
                row, _, why = text.rstrip().partition(" ")
                self.reasons[int(row)] = why
            self._taken[worker] = count
        return rows, more


class RowWarnings:
    """The warnings of one dataloader's processes about rows that are trained, each with its first row."""

    def __init__(self, workers: int) -> None:
        self._shared = SkippedRows(workers, MAX_WARNINGS)
        self._known: set[str] = set()

    def add(self, worker: int, warning: str, where: str) -> None:
        """Record a warning, unless this process has done so before."""
        if warning not in self._known and len(self._known) < MAX_WARNINGS:
            self._shared.add(worker, worker * MAX_WARNINGS + len(self._known), f"{where}\0{warning}")
            self._known.add(warning)

    def take(self) -> dict[str, str]:
        """Return the warnings since the last call, each with the place of a row."""
        self._shared.take()
        texts = (text.partition("\0") for text in self._shared.reasons.values())
        return {warning: where for where, _, warning in texts}


class CrashMarker:
    """Records on disk which row a process is reading, so that a row that crashed it twice can be skipped.

    The file holds the rows at which earlier processes ended, then the current row or -1, as 8 bytes each.
    """

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = os.open(path, os.O_RDWR | os.O_CREAT)
        content = os.pread(self._file, os.fstat(self._file).st_size, 0)
        ended_in = [int.from_bytes(content[i : i + 8], signed=True) for i in range(0, len(content), 8)]
        ended_in = [row for row in ended_in if row >= 0]
        self.suspects = set(ended_in)
        self.fatal_rows = {row for row, times in Counter(ended_in).items() if times > 1}
        os.pwrite(self._file, b"".join(row.to_bytes(8, signed=True) for row in ended_in), 0)
        self._offset = 8 * len(ended_in)
        self.note(-1)

    def note(self, row: int) -> None:
        """Record the current row; -1 for none."""
        os.pwrite(self._file, row.to_bytes(8, signed=True), self._offset)

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)
