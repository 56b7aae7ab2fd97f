"""Replicas of several ranks, and two that fail at once: those who are left do not wait and lose nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.control.events import (
    OuterStep,
    ReplicaFailed,
)
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

VICTIM = 1
# A peer that nobody gave up would be waited for as long as this.
TIMEOUT = "fault_tolerance.process_group_timeout_ms=120000"

LOST = {  # what rank 1 of the victim does in each life -> what is said of it
    "SIGKILL at batch 2": "killed by SIGKILL",
    "replica at batch 4": "killed by SIGKILL",
    "SIGKILL at gather 20": "killed by SIGKILL",
    "raise at scatter 10": "ValueError: this batch cannot be read",
    "SIGKILL at dispatch 5": "killed by SIGKILL",
    "SIGKILL at exchange 1": "killed by SIGKILL",
}


def test_rank_lost_at_any_moment_costs_the_other_replica_nothing(tmp_path: Path) -> None:
    """In training, in a collective in FP8 inside its replica, where another rank waits for it, and across replicas."""
    options = (
        "torchtitan.config=deepseek_v3",
        "training.steps=100000",
        "fault_tolerance.sync_steps=3",
        "training.disable_cuda_graphs=true",
        "monarch.num_replicas=2",
        "monarch.min_replicas=1",
        "monarch.procs_per_host=2",
        "parallelism.expert_parallel_degree=2",
        *(
            f"float8_comm.{path}=true"
            for path in ("all_gather", "reduce_scatter", "expert_dispatch", "between_replicas")
        ),
        "float8_comm.min_numel=0",
        "dataloader.shard=3",
        f"dataloader.faults={list(LOST)}",
    )
    with TrainingRun(tmp_path, *options, TIMEOUT) as run:
        last = run.wait_for(ReplicaFailed, lambda event: event.attempt == len(LOST) - 1, timeout=240)
        run.wait_for(OuterStep, lambda event: event.time > last.time and event.replica == VICTIM and event.contributed)
        run.process.terminate()
        run.finish(30)
        assert run.left_over() == []
    failures = run.events(ReplicaFailed)
    causes = [(failed.replica, failed.cause.partition(" (faulty.py:")[0]) for failed in failures]
    assert causes == [(VICTIM, cause) for cause in LOST.values()]
    times = [float((tmp_path / f"failed_{life}").read_text()) for life in range(len(LOST))]
    assert max(failed.time - time for failed, time in zip(failures, times, strict=True)) < 60, "half of TIMEOUT"
    steps = [event for event in run.events(OuterStep) if event.replica == 0]
    assert all(event.contributed for event in steps)
    committed = run.committed()[0]
    assert committed == list(range(1, len(committed) + 1))
    broken = [event.time for event in steps if not event.committed]
    assert len(broken) == 1 and times[-1] < broken[0], "only the exchange with the other replica is made again"
    run.assert_healed_like_peers()
    assert run.verdict().healthy
