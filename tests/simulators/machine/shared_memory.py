"""The shared memory of NVIDIA's workgroups."""

from __future__ import annotations

import itertools

import numpy as np

from tests.simulators.machine.memory import Access, Fault

WARP = 32
NOBODY = -1


class SharedMemory:
    """A thread may read what it has written, and what its warp has written before a barrier that both have passed.

    Args:
        arrays: name -> bytes.
        threads: per workgroup.
    """

    def __init__(self, arrays: dict[str, int], groups: int, threads: int) -> None:
        *starts, self.size = itertools.accumulate(arrays.values(), initial=0)
        self.addresses, self.threads = dict(zip(arrays, starts, strict=True)), threads
        self.data = np.zeros(groups * self.size, np.uint8)
        self.writers = np.full(groups * self.size, NOBODY)
        self.barriers = np.zeros(groups * threads, int)
        """The number that each thread has passed."""
        self.written_at = np.zeros(groups * self.size, int)
        """That number of each byte's writer, when it wrote."""

    def barrier(self, threads: np.ndarray) -> None:
        self.barriers[threads] += 1

    def load(self, access: Access, threads: np.ndarray) -> np.ndarray:
        """Return uint8 (threads, size). Raises Fault."""
        index, readers = self._index(access, threads), threads[:, None]
        writers = self.writers[index]
        has_waited = np.minimum(self.barriers[readers], self.barriers[writers]) > self.written_at[index]
        if not ((writers == readers) | (writers // WARP == readers // WARP) & has_waited).all():
            raise Fault("a load from shared memory does not wait for a store")
        return self.data[index]

    def store(self, access: Access, threads: np.ndarray, data: np.ndarray) -> None:
        """Write uint8 (threads, size). Raises Fault."""
        index, writers = self._index(access, threads), threads[:, None]
        self.data[index], self.writers[index], self.written_at[index] = data, writers, self.barriers[writers]

    def _index(self, access: Access, threads: np.ndarray) -> np.ndarray:
        addresses = access.addresses
        if addresses.min() < 0 or addresses.max() + access.size > self.size or (addresses % access.size).any():
            raise Fault(f"an access of {access.size} bytes is misaligned or outside the shared memory")
        return (threads // self.threads * self.size + addresses)[:, None] + np.arange(access.size)
