"""A program whose TrainerActor reports the numbers 0 to 7 from four threads at once. It prints what arrives."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from monarch_titan import upstream

upstream.set_monarch_environment(forks=True)

from monarch.actor import Channel, endpoint, this_host  # noqa: E402

from monarch_titan.replica.trainer import TrainerActor, TrainerSetup  # noqa: E402


class SlowToPickle(int):
    def __reduce__(self):
        time.sleep(0.05)  # lets the other threads run in the middle of a send
        return int, (int(self),)


class Reporter(TrainerActor):
    @endpoint
    async def report(self):
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(self._report, map(SlowToPickle, range(8))))


async def receive():
    timeouts = {"controller_timeout_seconds": 60, "stall_timeout_seconds": 60}
    setup = TrainerSetup(config=b"", lighthouse="", spare=0, dump_folder=Path("unused"), log_bytes=1, **timeouts)
    port, receiver = Channel.open()
    mesh = this_host().spawn_procs({"gpus": 1})
    try:
        await mesh.spawn("trainer", Reporter, setup, None, port).report.call_one()
        return [await receiver.recv() for _ in range(8)]
    finally:
        await mesh.stop()


if __name__ == "__main__":
    print(asyncio.run(receive()))
