"""Wrong but finite numbers in real runs: on one rank of a replica, and in text that spoils one replica or all."""

import re

import pytest

from monarch_titan.control.events import (
    CheckpointSaved,
    OutlierFound,
    ReplicaFailed,
    ReplicaState,
    Step,
    Validation,
)
from tests.support.in_trainers.damage import Flaky, damage
from tests.support.runs.harness import PEER_WAITS, TrainingRun
from tests.support.runs.outliers import assert_left_out, commits, outliers, skips, write_documents

pytestmark = pytest.mark.integration

SKIP = "monarch.recovery.outliers=skip"
TWO = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=5", "training.steps=20")
LEARNS_FAST = ("optimizer.param_groups.0.optimizer_kwargs.lr=0.02", "training.local_batch_size=8", "training.steps=45")


@pytest.mark.ci(case="tensor")
@pytest.mark.parametrize("kind", ["data_parallel_shard", "tensor_parallel"])
def test_outlier_on_one_rank_is_left_out_and_heals(tmp_path, kind):
    options = "monarch.procs_per_host=2", f"parallelism.{kind}_degree=2", "monarch.recovery.commit_retries=0"
    with TrainingRun(tmp_path, *TWO, *options, *damage(steps=[7])) as run:
        assert_left_out(run, 10)
        run.assert_healed_like_peers()
        losses = sorted(each.loss for each in run.events(Step) if each.replica == 1 and 5 < each.step <= 10)
        assert run.events(OutlierFound)[0].values["loss"] == pytest.approx(sum(losses[-2:]) / 2, rel=1e-4)
        assert re.search(r"replica 1 .*is an outlier at step 10: loss \S+ \(limit", run.terminal())


def test_batches_that_make_two_outliers_are_skipped_and_named(tmp_path):
    data = write_documents(tmp_path / "texts.jsonl", 1000, garbage=range(700, 780))  # steps 26 to 35 of shard 1
    with TrainingRun(tmp_path, *TWO, *LEARNS_FAST, data, SKIP, "training.steps=55") as run:
        assert run.finish() == 0, run.terminal()
        assert outliers(run) == [(1, 30, "left out"), (0, 35, "left out"), (1, 40, "left out")]
        assert skips(run) == [(1, 25, 5, "outlier"), (1, 30, 5, "outlier")]
        assert all(f"texts.jsonl line {line} to line {line + 40}" in run.terminal() for line in (700, 740))
        assert run.events(ReplicaFailed) == [] and run.verdict().healthy
        assert (commits(run, 0)[-1].seen_batches, commits(run, 0)[-1].skipped_batches) == ([55, 50], 10)


def test_spike_in_all_is_repeated_with_the_next_data(tmp_path):
    data = write_documents(tmp_path / "texts.jsonl", 1000, garbage=[*range(200, 240), *range(700, 740)])
    options = SKIP, "checkpoint.interval=25"
    options += ("validator.enable=true", "validator.freq=25", "validator.steps=1", f"validator.{data}")
    with TrainingRun(tmp_path, *TWO, *LEARNS_FAST, data, *options) as run:
        assert run.finish() == 0, run.terminal()
        assert {action for _, _, action in outliers(run)} == {"window dropped"}
        assert (commits(run, 0)[-1].seen_batches, commits(run, 0)[-1].skipped_batches) == ([50, 50], 10)
        at_25 = [each for each in run.events(ReplicaState) if each.step == 25]
        assert len(at_25) > 2 and len({(each.global_parameters, each.outer_optimizer, each.lr) for each in at_25}) == 1
        assert sorted(each.step for each in run.events(CheckpointSaved)) == [25, 25, 45, 45]
        assert [each.step for each in run.events(Validation)].count(25) == 2


@pytest.mark.since(4, "0.3 has no replay of steps")
def test_mismatch_in_the_replay_moves_the_replica(tmp_path):
    replay = "sdc_replayer.num_steps=1", "debug.deterministic=true", f"monarch.callbacks=[{Flaky.__module__}.Flaky]"
    with TrainingRun(tmp_path, *TWO, PEER_WAITS, *replay) as run:
        assert run.finish() == 0, run.terminal()
    (failure,) = run.events(ReplicaFailed)
    assert (failure.replica, failure.action) == (1, "reallocate") and "SDCReplayMismatch" in failure.cause
