"""A rank's other threads keep running while it maps and unmaps a slot, so that it sends its heartbeats."""

from __future__ import annotations

import contextlib
import itertools
import mmap
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

import pytest
import torch

from monarch_titan.host.services import HostServer
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store import SnapshotLabel, SnapshotStore
from monarch_titan.snapshots.store_client import SnapshotPlace
from tests.support.stores import slots_in

LABEL = SnapshotLabel(1, 0, "", "writer", 0)


@pytest.fixture
def store() -> Iterator[HostServer]:
    interval, threads = sys.getswitchinterval(), torch.get_num_threads()
    torch.set_num_threads(1)
    sys.setswitchinterval(1e-4)  # far below the pauses, even with a small slot
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as folder,  # socket paths must be short
        contextlib.closing(HostServer(folder, SnapshotStore(shared=False, available=lambda: 2**40))) as copies,
    ):
        yield copies
    sys.setswitchinterval(interval)
    torch.set_num_threads(threads)


def paused_share(work: Callable[[], object]) -> float:
    """Return the longest pause of a thread that allocates memory, as a share of the time that ``work`` takes."""
    times = [time.monotonic()]
    working = tasks.start(work)
    while not working.done() and times[-1] < times[0] + 120:
        mmap.mmap(-1, mmap.PAGESIZE).close()
        times.append(time.monotonic())
        time.sleep(1e-4)
    working.result(0)
    times.append(time.monotonic())
    return max(later - earlier for earlier, later in itertools.pairwise(times)) / (times[-1] - times[0])


def paused_shares(store: HostServer, state: torch.Tensor) -> dict[str, float]:
    held, place = [slots_in(store)], SnapshotPlace(store=store.path, replica=0, label=LABEL)

    def read() -> None:
        with held[0].read(place) as received:
            held.append(received)
            state.copy_(received.parts["state"])

    return {
        "write": paused_share(lambda: held[0].write(LABEL, Snapshot({"state": state})) and None),
        "read": paused_share(read),
        "unmap": paused_share(held.clear),
    }


def test_slot_is_written_read_and_unmapped_without_a_long_pause(store: HostServer) -> None:
    state, best = torch.ones(2**26), dict.fromkeys(("write", "read", "unmap"), 1.0)
    for _ in range(40):  # a busy machine adds pauses of its own
        best = {name: min(share, best[name]) for name, share in paused_shares(store, state).items()}
        if max(best.values()) < 0.15:
            break
    assert max(best.values()) < 0.15, best
    assert state.min() == 1
