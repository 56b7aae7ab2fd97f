"""The events of a short run in which one replica fails and returns."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from monarch_titan.control.events import (
    Event,
    FaultInjected,
    OuterStep,
    Quorum,
    ReplicaFailed,
    ReplicaFinished,
    ReplicaStarted,
    RunFinished,
    RunStarted,
    Step,
)

START = 1000.0


def run_with_a_fault(replicas: int = 3, method: str = "diloco") -> Iterator[Event]:
    """40 steps at two a second; replica 1 is killed at step 30 and back with the outer step at 40."""
    yield RunStarted(
        time=START,
        dump_folder="outputs/demo",
        num_replicas=replicas,
        min_replicas=2,
        ranks_per_replica=2,
        steps=40,
        method=method,
        sync_steps=20,
        device="cpu",
        versions={},
        step_tokens=1000,
        step_batches=1,
        has_outer_steps=method != "none",
    )
    for replica in range(replicas):
        yield ReplicaStarted(time=START + 1, replica=replica, attempt=0, pids={0: 41, 1: 42}, actor_pid=9)
    for step in range(1, 41):
        now = START + 2 + step / 2
        for replica in range(replicas):
            if replica != 1 or step <= 30:
                readings = {"grad_norm": 1.0 + replica, "lr": step / 1000, "mfu": 40.0, "memory": 30.0 + replica}
                yield Step(
                    time=now, replica=replica, step=step, loss=9 - step / 10, tokens=1000, seconds=0.5, **readings
                )
        if step == 30:
            yield FaultInjected(time=now, replica=1, rank=1, step=30, pid=42, signal="SIGKILL")
            yield ReplicaFailed(
                time=now + 0.3,
                replica=1,
                attempt=0,
                rank=1,
                step=30,
                cause="killed by SIGKILL",
                log="replica_1/rank_1.log",
                action="respawn",
            )
            yield ReplicaStarted(time=now + 2, replica=1, attempt=1, pids={0: 43, 1: 44}, actor_pid=9)
            yield Quorum(time=now + 4, replica=1, quorum_id=2, participants=3, healing=True, seconds=1.0)
        for replica in range(replicas if step % 20 == 0 and method != "none" else 0):
            yield OuterStep(
                time=now + 0.9,
                replica=replica,
                outer_step=step // 20,
                step=step,
                participants=replicas,
                committed=True,
                contributed=True,
                seconds=0.12,
                bytes=1 << 20,
                training_seconds=9.0,
                waiting_seconds=4.0 * (replica == 0),
                update_norm=0.5 + replica,
                shard=replica,
                first_batch=step - 20,
                seen_batches=[20 if shard == 1 else step for shard in range(replicas)],
            )
    for replica in range(replicas):
        yield ReplicaFinished(time=START + 23, replica=replica, step=40, outer_step=2)
    yield RunFinished(time=START + 24, status="succeeded", seconds=24.0)


def until(stop: Callable[[Event], bool], events: Iterable[Event]) -> Iterator[Event]:
    """The events up to the first that ``stop`` is true of, that one included."""
    for event in events:
        yield event
        if stop(event):
            return


def with_a_repeat() -> Iterator[Event]:
    """The same run up to its failure, which then repeats twice at one batch, with 58 and 57 minutes left."""
    for event in run_with_a_fault():
        yield event
        if isinstance(event, ReplicaFailed):
            repeat = replace(event, place="batch 30 of shard 1", suspect="data")
            yield replace(repeat, time=START + 120, seconds_left=58 * 60)
            yield replace(repeat, time=START + 180, seconds_left=57 * 60)
            return
