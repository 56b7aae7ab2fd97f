"""Events with plausible values, and their summary."""

from monarch_titan.control.events import (
    Event,
    OuterStep,
    ReplicaFailed,
    RunStarted,
)
from monarch_titan.monitor.summary import RunSummary

START = 1000.0

STARTED = RunStarted(
    time=START,
    dump_folder="outputs/demo",
    num_replicas=3,
    min_replicas=2,
    ranks_per_replica=2,
    steps=60,
    method="diloco",
    sync_steps=20,
    device="cpu",
    versions={},
)


def outer(at: float, replica: int, number: int, *, error: str | None = None) -> OuterStep:
    return OuterStep(
        time=START + at,
        replica=replica,
        outer_step=number if error is None else number - 1,
        step=20 * number,
        participants=3,
        committed=error is None,
        contributed=True,
        seconds=0.1,
        bytes=1 << 20,
        error=error,
    )


def failed(at: float, replica: int = 1, attempt: int = 0, action: str = "respawn") -> ReplicaFailed:
    return ReplicaFailed(
        time=START + at,
        replica=replica,
        attempt=attempt,
        rank=1,
        step=30,
        cause="killed by SIGKILL",
        log=f"replica_{replica}/rank_1.log",
        action=action,
    )


def fold(*events: Event) -> RunSummary:
    summary = RunSummary()
    for event in events:
        summary(event)
    return summary
