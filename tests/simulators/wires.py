"""What carries bytes between ranks that are threads of a test."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

TIMEOUT = 60


class Hub:
    """Joins as many wires as there are ranks. What is given to it leaves at once, as from a network card's memory."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.arrived = threading.Condition()
        self.messages: dict[int, dict[int, torch.Tensor]] = defaultdict(dict)

    def wire(self, rank: int) -> HubWire:
        return HubWire(self, rank)


class HubWire:
    """One rank's. Its calls are numbered: the same numbers belong together."""

    def __init__(self, hub: Hub, rank: int) -> None:
        self.hub, self.rank, self.size = hub, rank, hub.size
        self.calls = 0
        self.fail_at: int | None = None
        """Call that raises, as when a peer is lost."""

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        """Nothing: what is sent leaves at once."""

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Any:
        return self._exchange(sent, lambda rank, rows: received[rank].copy_(rows[self.rank]))

    def all_gather(self, rows: torch.Tensor) -> Any:
        own = rows[self.rank].clone()
        return self._exchange(own, lambda rank, row: rows[rank].copy_(row))

    def _exchange(self, message: torch.Tensor, take: Callable[[int, torch.Tensor], object]) -> _Message:
        if self.calls == self.fail_at:
            raise RuntimeError("a peer is gone")
        with self.hub.arrived:
            self.hub.messages[self.calls][self.rank] = message.clone()
            self.hub.arrived.notify_all()
        self.calls += 1
        return _Message(self.hub, self.calls - 1, take)


class _Message:
    def __init__(self, hub: Hub, number: int, take: Callable[[int, torch.Tensor], object]) -> None:
        self.hub, self.number, self.take = hub, number, take

    def wait(self) -> None:
        messages = self.hub.messages[self.number]
        with self.hub.arrived:
            assert self.hub.arrived.wait_for(lambda: len(messages) == self.hub.size, TIMEOUT), "a rank did not come"
        for rank, message in messages.items():
            self.take(rank, message)


def together(calls: Sequence[Callable[[], Any]]) -> list[Any]:
    """Results of one call a rank, all running at once."""
    with ThreadPoolExecutor(len(calls)) as pool:
        return [future.result(TIMEOUT) for future in [pool.submit(call) for call in calls]]
