"""A program that watches a TrainerActor for some heartbeats, and prints as JSON what they leave behind."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import json
import os
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

from monarch_titan import upstream

upstream.set_monarch_environment(forks=True)

from monarch.actor import concurrent_endpoint, this_host  # noqa: E402

from monarch_titan.control.restart_policy import RecoveryPolicy  # noqa: E402
from monarch_titan.rank.progress import ProgressTracker  # noqa: E402
from monarch_titan.replica import hangs  # noqa: E402
from monarch_titan.replica.trainer import TrainerActor, TrainerSetup  # noqa: E402
from monarch_titan.runtime.rotation import RotatedLog  # noqa: E402


def heap_bytes() -> int:
    """Return the bytes that malloc has handed out. Unlike the resident size, they show small leaks."""
    info = type("Info", (ctypes.Structure,), {"_fields_": [("fields", ctypes.c_size_t * 10)]})
    mallinfo = ctypes.CFUNCTYPE(info)(("mallinfo2", ctypes.CDLL(None)))
    gc.collect()
    fields = mallinfo().fields
    return fields[4] + fields[7]  # hblkhd and uordblks


class IdleTrainer(TrainerActor):
    """A rank that has taken two steps and has a full log."""

    @concurrent_endpoint
    async def begin(self) -> None:
        self.place = SimpleNamespace(progress=ProgressTracker(RecoveryPolicy()))
        for _ in range(2):
            with self.place.progress.step():
                await asyncio.sleep(0.01)
        self.log = RotatedLog(self.setup.dump_folder / "rank.log", max_bytes=1)
        os.write(1, b"full")
        self.loaded.set()

    @concurrent_endpoint
    async def heap(self) -> int:
        return heap_bytes()


async def watch(count: int, folder: Path) -> dict[str, float]:
    timeouts = {"controller_timeout_seconds": 60, "stall_timeout_seconds": 60}
    setup = TrainerSetup(config=b"", lighthouse="", spare=0, dump_folder=folder, log_bytes=1, **timeouts)
    mesh = this_host().spawn_procs({"gpus": 1})
    trainers = mesh.spawn("trainer", IdleTrainer, setup, None, None)
    await trainers.begin.call_one()
    hangs.HEARTBEAT_SECONDS, arrived = 0.001, asyncio.Semaphore(0)
    watching = asyncio.create_task(hangs.hung_rank(trainers, [0], 60, arrived.release))

    async def heaps_after(beats: int) -> tuple[int, int]:
        while not arrived.locked():  # those that came during the last measurement
            await arrived.acquire()
        for _ in range(beats):
            await arrived.acquire()
        return heap_bytes(), await trainers.heap.call_one()

    async def least_heaps() -> list[int]:
        """Return the least sizes over 1,000 heartbeats, because a sender keeps messages until they are confirmed."""
        return [min(sizes) for sizes in zip(*[await heaps_after(50) for _ in range(20)], strict=True)]

    await heaps_after(1000)
    before = await least_heaps()
    await heaps_after(count - 1000)
    after = await least_heaps()
    watching.cancel()
    await asyncio.wait([watching])
    del watching
    for _ in range(10):  # the port is closed now, and heartbeats still go there
        gc.collect()
        await trainers.heap.call_one()
    silent = await hangs.silent_ranks(trainers, [0], 30)
    await mesh.stop()
    watcher, trainer = ((late - early) / count for early, late in zip(before, after, strict=True))
    return {"watcher": watcher, "trainer": trainer, "silent": len(silent), "rotated": (folder / "rank.log.1").exists()}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        print(json.dumps(asyncio.run(watch(int(sys.argv[1]), Path(temporary)))))
