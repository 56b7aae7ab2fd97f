"""Rows of the data that are left out, counted where they are read, which may be a worker process."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

import torch

# Rows that are remembered between two times that they are asked for; of more, only how many there were.
ROOM = 1000


class LeftOut:
    """Rows that the processes of one dataloader have left out, in memory that they share.

    Args:
        workers: how many there are besides this one, which then reads nothing.
    """

    def __init__(self, workers: int) -> None:
        self._counts = torch.zeros(max(1, workers), dtype=torch.int64)
        self._rows = torch.zeros(max(1, workers), ROOM, dtype=torch.int64)
        if workers:
            self._counts.share_memory_()
            self._rows.share_memory_()
        self._taken = [0] * max(1, workers)

    def add(self, worker: int, row: int) -> None:
        """Note a row, in the process that reads it."""
        count = int(self._counts[worker])
        self._rows[worker, count % ROOM] = row
        self._counts[worker] = count + 1

    def worth_telling(self) -> bool:
        """Whether there are a tenth more than were taken so far: the more there are, the less does each of them say."""
        return int(self._counts.sum()) > 1.1 * sum(self._taken)

    def take(self) -> tuple[list[int], int]:
        """Those that have come since, and how many more there were."""
        rows, more = [], 0
        for worker, count in enumerate(self._counts.tolist()):
            first = max(self._taken[worker], count - ROOM)
            more += first - self._taken[worker]
            rows += [int(self._rows[worker, number % ROOM]) for number in range(first, count)]
            self._taken[worker] = count
        return rows, more


class Reading:
    """Which row a process is reading, on the disk: one that has killed it twice is not read a third time.

    The file holds the rows in which earlier lives ended, then that of this life, 8 bytes each, -1 while there is none.
    """

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = os.open(path, os.O_RDWR | os.O_CREAT)
        content = os.pread(self._file, os.fstat(self._file).st_size, 0)
        ended_in = [int.from_bytes(content[i : i + 8], signed=True) for i in range(0, len(content), 8)]
        ended_in = [row for row in ended_in if row >= 0]
        self.deadly = {row for row, times in Counter(ended_in).items() if times > 1}
        os.pwrite(self._file, b"".join(row.to_bytes(8, signed=True) for row in ended_in), 0)
        self._own = 8 * len(ended_in)
        self.note(-1)

    def note(self, row: int) -> None:
        """Read a row from now on; -1: none."""
        os.pwrite(self._file, row.to_bytes(8, signed=True), self._own)
