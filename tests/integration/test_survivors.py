"""Replicas of several ranks, and two that fail at once: those who are left do not wait and lose nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from monarch_titan.control.events import (
    OuterStep,
    Quorum,
    ReplicaFailed,
    ReplicaLost,
    ReplicaStarted,
    RunFinished,
    Step,
)
from tests.support.in_trainers.cues import cues
from tests.support.runs.harness import NO_COPIES, TrainingRun, kill

pytestmark = pytest.mark.integration

VICTIM = 1
# A peer that nobody gave up would be waited for as long as this.
TIMEOUT = "fault_tolerance.process_group_timeout_ms=120000"
# A step of one replica.
TOKENS = 32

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


def test_replica_that_heals_where_another_one_dies_asks_for_another_quorum(tmp_path: Path) -> None:
    """Replicas 0 and 1 are of one region, and 2 is of another."""
    fault = "dataloader.faults=['SIGKILL at connect 1']"  # in the first quorum with the one that is back
    regions = ("fault_tolerance.replicas_per_region=2", "float8_comm.between_replicas=true", "float8_comm.min_numel=0")
    waits = cues((2, 0, "step", 35, "expect 0"), (2, 0, "step", 55, f"expect {VICTIM}"))
    in_quorum = NO_COPIES, "monarch.recovery.heal_within_window=false"  # or it may have its state before the quorum
    options = f"dataloader.shard={VICTIM}", fault, TIMEOUT, "training.steps=70", *regions, *waits, *in_quorum
    with TrainingRun(tmp_path, *options) as run:
        run.wait_for_step(0, 11)
        kill(*run.started(0).pids.values())
        run.assert_ended_well(survivors=(2,))
    assert [(failed.replica, failed.attempt) for failed in run.events(ReplicaFailed)] == [(0, 0), (VICTIM, 0)]
    back = next(event for event in run.events(ReplicaStarted) if (event.replica, event.attempt) == (0, 1))
    tries = [event.healing for event in run.events(Quorum) if event.replica == 0 and event.time > back.time]
    assert not tries[0], "it was in the quorum that broke"
    assert any(tries)


def test_replica_that_never_recovers_is_given_up_and_the_others_finish(tmp_path: Path) -> None:
    twice = "dataloader.faults=['raise at batch 0', 'raise at batch 0']"
    policy = ("monarch.recovery.max_failures=2", "monarch.recovery.respawns=1", "monarch.global_batch=fixed")
    with TrainingRun(tmp_path, f"dataloader.shard={VICTIM}", "dataloader.batch_seconds=0.1", twice, *policy) as run:
        assert run.finish() == 0
        # The run is too short for a peer to take over the shard.
        assert f"all steps are trained, but no replica has got past batch 0 of shard {VICTIM}" in run.terminal()
        assert [event.replica for event in run.events(ReplicaLost)] == [VICTIM]
        assert run.committed()[0] == run.committed()[2] == [1, 2, 3]
        assert run.left_over() == []
        # The batch of all replicas stays as large as three take: after the first quorum without it, 2 + 1.
        batch = {
            replica: {event.tokens for event in run.events(Step) if event.replica == replica} for replica in (0, 2)
        }
        assert batch == {0: {TOKENS, 2 * TOKENS}, 2: {TOKENS}}


def test_run_whose_replicas_all_fail_ends_at_once_with_the_cause(tmp_path: Path) -> None:
    fault = ("dataloader.shard=0", "dataloader.faults=['raise at batch 3']")
    with TrainingRun(tmp_path, "monarch.num_replicas=1", "checkpoint.enable=false", NO_COPIES, *fault) as run:
        assert run.finish() == 1
        last = run.terminal().strip().splitlines()[-1]
        assert last.startswith("monarch-titan: error: replica 0 rank 0 failed"), last
        assert "ValueError: this batch cannot be read (faulty.py:" in last
        assert run.events(RunFinished)[-1].status == "failed"
        assert run.left_over() == []
