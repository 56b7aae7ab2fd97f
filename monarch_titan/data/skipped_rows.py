"""Tracks skipped rows across dataloader workers and process crashes."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

import torch

# Rows stored per worker between two calls of ``take``. Further rows are only counted.
CAPACITY = 1000


class SkippedRows:
    """Rows skipped by the processes of one dataloader, in shared memory.

    Args:
        workers: number of dataloader workers. With 0, this process reads the data itself.
    """

    def __init__(self, workers: int) -> None:
        self._counts = torch.zeros(max(1, workers), dtype=torch.int64)
        self._rows = torch.zeros(max(1, workers), CAPACITY, dtype=torch.int64)
        if workers:
            self._counts.share_memory_()
            self._rows.share_memory_()
        self._taken = [0] * max(1, workers)

    def add(self, worker: int, row: int) -> None:
        """Record a skipped row. Called in the process that read it."""
        count = int(self._counts[worker])
        self._rows[worker, count % CAPACITY] = row
        self._counts[worker] = count + 1

    def should_report(self) -> bool:
        """Whether the count has grown by a tenth since the last ``take``, so that reports become rarer as it grows."""
        return int(self._counts.sum()) > 1.1 * sum(self._taken)

    def take(self) -> tuple[list[int], int]:
        """Return the rows skipped since the last call, and the number of further rows that were only counted."""
        rows, more = [], 0
        for worker, count in enumerate(self._counts.tolist()):
            first = max(self._taken[worker], count - CAPACITY)
            more += first - self._taken[worker]
            rows += [int(self._rows[worker, number % CAPACITY]) for number in range(first, count)]
            self._taken[worker] = count
        return rows, more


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
        self.fatal_rows = {row for row, times in Counter(ended_in).items() if times > 1}
        os.pwrite(self._file, b"".join(row.to_bytes(8, signed=True) for row in ended_in), 0)
        self._offset = 8 * len(ended_in)
        self.note(-1)

    def note(self, row: int) -> None:
        """Record the current row; -1 for none."""
        os.pwrite(self._file, row.to_bytes(8, signed=True), self._offset)
