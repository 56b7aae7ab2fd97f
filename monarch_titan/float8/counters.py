"""Traffic counters for this rank's FP8 paths: bytes sent, bytes without FP8, and time.

Messages are counted at launch, so a message in a CUDA graph is counted once, at capture.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import time
from collections.abc import Generator
from dataclasses import dataclass, field

import torch


@dataclass(kw_only=True, slots=True, frozen=True)
class TrafficTotal:
    """Totals of one path since the process started."""

    messages: int
    bytes: int
    """Bytes sent to other ranks, including scales and padding."""
    plain_bytes: int
    """Size of the same messages in their original dtype."""
    seconds: float
    """Time to quantize, transfer and dequantize; stream time on a GPU. For a prefetched exchange, the transfer counts
    only from the start of the wait."""


@dataclass(slots=True)
class TrafficCounter:
    """Traffic counter of one path. Not thread-safe."""

    messages: int = 0
    bytes: int = 0
    plain_bytes: int = 0
    _seconds: float = 0.0
    _running: collections.deque[tuple[torch.Event, torch.Event]] = field(default_factory=collections.deque)

    def add(self, sent: int, plain: int) -> None:
        """Count a message of ``sent`` bytes that would have taken ``plain`` bytes without FP8."""
        self.messages += 1
        self.bytes += sent
        self.plain_bytes += plain

    @contextlib.contextmanager
    def timed(self, device: torch.device) -> Generator[None]:
        """Time the block without synchronizing the GPU. Does nothing during graph capture."""
        if device.type == "cpu":
            start = time.perf_counter()
            yield
            self._seconds += time.perf_counter() - start
            return
        if device.type == "cuda" and torch.cuda.is_current_stream_capturing():
            yield
            return
        begin, end = (torch.Event(device, enable_timing=True) for _ in range(2))
        begin.record()
        yield
        end.record()
        self._running.append((begin, end))
        self._collect()

    def _collect(self) -> None:
        while self._running and self._running[0][1].query():
            begin, end = self._running.popleft()
            self._seconds += begin.elapsed_time(end) / 1000

    def total(self) -> TrafficTotal:
        """Return the totals, excluding the time of unfinished GPU work."""
        self._collect()
        return TrafficTotal(
            messages=self.messages, bytes=self.bytes, plain_bytes=self.plain_bytes, seconds=round(self._seconds, 6)
        )


@functools.cache
def counter(path: str) -> TrafficCounter:
    """Return this process's counter for a path, named as in ``[float8_comm]``."""
    return TrafficCounter()
