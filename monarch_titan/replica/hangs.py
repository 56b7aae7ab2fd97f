"""Hung ranks: detecting frozen processes and steps that never end, and collecting evidence before they are killed."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from monarch.actor import Channel

from monarch_titan import upstream
from monarch_titan.host.stacks import MISSING, dump_stacks
from monarch_titan.launch.network.probe import ProbeAddress
from monarch_titan.rank.progress import Heartbeat
from monarch_titan.replica.process_exit import awaited
from monarch_titan.runtime.tasks import first_result, run_in_thread
from monarch_titan.runtime.timeouts import FLIGHT_RECORDER_SECONDS, LINK_SECONDS, STACK_SECONDS

# Interval at which each rank sends a heartbeat.
HEARTBEAT_SECONDS = 1.0


class _Heartbeats:
    """The newest heartbeat of a rank.

    All of them arrive at one port, because Monarch 0.7 leaks 1.5 kB for the reply port of each endpoint call.
    """

    _newest: Heartbeat

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._arrived = asyncio.Event()

    async def receive(self) -> None:
        """Receive heartbeats until Monarch reports that the rank has died."""
        port, receiver = Channel.open()

        async def keep_newest() -> None:
            while True:
                self._newest = await receiver.recv()
                self._arrived.set()

        with contextlib.suppress(Exception):  # the ReplicaActor diagnoses a death
            await first_result(awaited(self._trainer.send_heartbeats.call_one(port, HEARTBEAT_SECONDS)), keep_newest())

    async def next(self, limit: float) -> Heartbeat:
        """Return a heartbeat that is newer than the last one returned.

        Raises TimeoutError after ``limit`` seconds, not counting time while this host was suspended.
        """
        for _ in range(math.ceil(limit / HEARTBEAT_SECONDS) + 1):  # the first round is the wait until it is due
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_SECONDS):
                    await self._arrived.wait()
            if self._arrived.is_set():
                self._arrived.clear()
                return self._newest
        raise TimeoutError


async def hung_rank(
    trainers: Any, ranks: list[int], stall_timeout_seconds: float, on_trained: Callable[[], None] = lambda: None
) -> tuple[int | None, str]:
    """Wait until a rank hangs.

    Args:
        trainers: the mesh of TrainerActors.
        stall_timeout_seconds: timeout for a rank's first heartbeat, which follows its imports.
        on_trained: called for each heartbeat of a rank that has finished its first steps.

    Returns:
        The rank and the cause for the user. The rank is None if all ranks answer but a step does not end.
    """
    stuck: asyncio.Queue[tuple[str, float]] = asyncio.Queue()
    in_long_phase = set(ranks)

    async def monitor_while_alive(rank: int) -> str:
        heartbeats = _Heartbeats(trainers.slice(gpus=rank))
        monitor = _monitor_rank(heartbeats, rank, stall_timeout_seconds, in_long_phase, stuck, on_trained)
        cause = await first_result(heartbeats.receive(), monitor)
        return await asyncio.Future() if cause is None else cause  # a dead rank has not hung

    monitors = [asyncio.create_task(monitor_while_alive(rank)) for rank in ranks]
    stuck_step = asyncio.create_task(stuck.get())
    try:
        await asyncio.wait([stuck_step, *monitors], return_when=asyncio.FIRST_COMPLETED)
        if stuck_step.done():
            # The step may be stuck in a collective with a frozen rank whose timeout expires a little later.
            grace = stuck_step.result()[1] + 2 * HEARTBEAT_SECONDS
            await asyncio.wait(monitors, timeout=grace, return_when=asyncio.FIRST_COMPLETED)
        for rank, monitor in zip(ranks, monitors, strict=True):
            if monitor.done():
                return rank, monitor.result()
        return None, stuck_step.result()[0]
    finally:
        for task in (stuck_step, *monitors):
            task.cancel()


async def _monitor_rank(
    heartbeats: _Heartbeats,
    rank: int,
    stall_timeout_seconds: float,
    in_long_phase: set[int],
    stuck: asyncio.Queue[tuple[str, float]],
    on_trained: Callable[[], None],
) -> str:
    """Return the cause when a rank's heartbeats stop, and report a step that does not end to ``stuck``.

    A suspended host causes neither. No step counts as stuck while a rank is ``in_long_phase``, such as loading data,
    because the other ranks wait for it in a collective.
    """
    try:
        heartbeat = await heartbeats.next(stall_timeout_seconds)
    except TimeoutError:
        return f"it hung: its libraries were not loaded within {stall_timeout_seconds:.0f} s"
    late = False
    while True:
        if heartbeat.may_take_long and not heartbeat.late:
            in_long_phase.add(rank)
        else:
            in_long_phase.discard(rank)
        was_late = late
        late = heartbeat.late and not in_long_phase
        if longest := heartbeat.longest or 0.0:
            on_trained()
        if late and not was_late:
            # Let a step finish that a suspended host or a late batch has delayed, and a heartbeat say so.
            await asyncio.sleep(longest + HEARTBEAT_SECONDS)
        elif late:
            usual = f"; the longest recent one took {longest:.1f} s" if longest else ""
            await stuck.put((f"it hung: {heartbeat.seconds:.0f} s in a step{usual}", longest))
        try:
            heartbeat = await heartbeats.next(heartbeat.silence)
        except TimeoutError:
            return f"it hung: no heartbeat for {heartbeat.silence:.0f} s"


async def silent_ranks(trainers: Any, ranks: list[int], timeout: float) -> list[int]:
    """Return the ranks that do not answer within ``timeout`` seconds."""
    calls = (awaited(trainers.slice(gpus=rank).process.call_one()) for rank in ranks)
    answers = await asyncio.gather(*(asyncio.wait_for(call, timeout) for call in calls), return_exceptions=True)
    return [rank for rank, answer in zip(ranks, answers, strict=True) if isinstance(answer, Exception)]


async def collect_stacks(pids: Mapping[int, int], probes: Sequence[ProbeAddress | None]) -> dict[int, str]:
    """Make all ranks log their stacks, and return those of their training threads. Call it on the first host.

    Args:
        pids: rank -> process id.
        probes: the probe server of each host of the replica.
    """
    per_host = len(pids) // len(probes)

    async def of_host(host: int, probe: ProbeAddress | None) -> list[str]:
        own = [pids[host * per_host + index] for index in range(per_host)]
        if host == 0:
            return await run_in_thread(lambda: dump_stacks(own))
        answer = None if probe is None else await probe.ask("stacks", STACK_SECONDS + LINK_SECONDS, pids=own)
        return answer or [MISSING] * per_host

    hosts = await asyncio.gather(*(of_host(host, probe) for host, probe in enumerate(probes)))
    return dict(enumerate(stack for stacks in hosts for stack in stacks))


async def collect_flight_records(trainers: Any, ranks: list[int], folder: Path) -> None:
    """Ask ranks to save their flight recorders. Ranks that cannot are skipped."""
    calls = (awaited(trainers.slice(gpus=rank).save_flight_record.call_one(folder)) for rank in ranks)
    await asyncio.gather(*(asyncio.wait_for(call, FLIGHT_RECORDER_SECONDS) for call in calls), return_exceptions=True)


def save_flight_record(path: Path) -> None:
    """Save this rank's recent collectives, and log the outcome."""
    try:
        record = upstream.flight_record()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(record)
    except Exception as error:  # the rank may hang in any state, also before it has a process group
        print(f"The flight recorder was not saved: {error!r}")
    else:
        print(f"The flight recorder is in {path}")
