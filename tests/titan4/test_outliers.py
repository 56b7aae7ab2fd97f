"""The guard against outliers on TorchTitan 0.4, and that version's own replay."""

import pytest

from monarch_titan.control.events import OutlierFound, ReplicaFailed, Step
from tests.support import ROOT
from tests.support.in_trainers.damage import Flaky, damage
from tests.support.runs.harness import PEER_WAITS, TrainingRun
from tests.support.runs.outliers import assert_left_out, commits

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("warm_process")]

SMALL = ROOT / "tests/support/titan4/small.toml"
TWO = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=4", "training.steps=12", "metrics.log_freq=1")


@pytest.mark.ci(4)
def test_outlier_with_tensor_parallelism_is_left_out(tmp_path):
    options = "monarch.procs_per_host=2", "parallelism.tensor_parallel_degree=2"
    with TrainingRun(tmp_path, *TWO, *options, *damage(steps=[6]), config=SMALL) as run:
        assert_left_out(run, 8)
    assert run.events(OutlierFound)[0].values["loss"] == pytest.approx(max(e.loss for e in run.events(Step)), rel=1e-4)


@pytest.mark.parametrize(
    ("method", "outliers", "skipped"),
    [("diloco", "skip", 4), ("none", "skip", 1), ("diloco", "leave_out", 0), ("none", "leave_out", 0)],
)
def test_spike_is_repeated_at_the_same_learning_rates(tmp_path, method, outliers, skipped):
    harm = damage(steps=[6], replicas=[0, 1], target="gradient", scale=1e3 if skipped else 3e18)
    harm.append(f"monarch.recovery.outliers={outliers}")
    with TrainingRun(tmp_path, *TWO, f"fault_tolerance.semi_sync_method={method}", *harm, config=SMALL) as run:
        assert run.finish() == 0, run.terminal()
    assert commits(run, 0)[-1].seen_batches == [12 + skipped] * 2 and run.events(ReplicaFailed) == []
    assert {each.action for each in run.events(OutlierFound)} == {"window dropped" if skipped else "window undone"}
    assert sorted(step for step, _ in {(each.step, each.lr) for each in run.events(Step)}) == [*range(1, 13)]


def test_mismatch_in_the_replay_moves_the_replica(tmp_path):
    replay = "sdc_replayer.num_steps=1", "debug.deterministic=true", f"monarch.callbacks=[{Flaky.__module__}.Flaky]"
    with TrainingRun(tmp_path, *TWO, PEER_WAITS, *replay, config=SMALL) as run:
        assert run.finish() == 0, run.terminal()
    (failure,) = run.events(ReplicaFailed)
    assert (failure.replica, failure.action) == (1, "reallocate") and "SDCReplayMismatch" in failure.cause
