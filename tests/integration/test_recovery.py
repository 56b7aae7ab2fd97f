"""Sequences of failures under the default recovery, and the promises of docs/reference/failures.md."""

from __future__ import annotations

import time

import pytest

from monarch_titan.checkpoints.folder.resume_choice import newest_step_dir
from monarch_titan.control.events import (
    CopyRestored,
    OuterStep,
    ReplicaFailed,
    ReplicasDiffer,
    ReplicaStarted,
    Restarted,
    Resumed,
    RunFinished,
    Step,
)
from tests.support.in_trainers.cues import cues
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

TWO = ("monarch.num_replicas=2", "monarch.compare_replicas=end")
BOTH = (*TWO, "monarch.min_replicas=2")
"""Neither commits alone, so each is still in the window when the other returns."""


def commits(run):
    return [event for event in run.events(OuterStep) if event.committed]


def failed(run):
    return [event.replica for event in run.events(ReplicaFailed)]


def test_two_kills_in_one_window_leave_the_replicas_at_the_same_step(tmp_path):
    """Replica 1 returns and skips to the end of the window. Replica 0 then dies in the exchange, and returns."""
    plan = cues(
        (1, 0, "step", 3, "die"),
        (0, 0, "step", 5, "hear back"),
        (1, 1, "step", 0, "say back", "hear ahead"),
        (0, 0, "step", 9, "say ahead"),
        (0, 0, "exchange", 0, "die"),
    )
    copies = "monarch.recovery.copy_interval=6"  # replica 0 must return to a step within the window
    with TrainingRun(tmp_path, *BOTH, *plan, copies) as run:
        run.wait_until(lambda: len(commits(run)) >= 2)
        assert [event.step for event in commits(run)[:2]] == [10, 10]
        assert run.finish() == 0, run.terminal()
    assert failed(run) == [1, 0] and [event.replica for event in run.events(CopyRestored)] == [1, 0]
    assert run.verdict().healthy


def test_second_kill_while_healing_harms_no_peer(tmp_path):
    plan = cues((1, 0, "step", 10, "die"), (1, 1, "heal", 0, "die"))
    in_quorum = "monarch.recovery.heal_within_window=false"  # as for a replica that returns late in a window
    with TrainingRun(tmp_path, *BOTH, *plan, in_quorum, "monarch.recovery.commit_retries=0") as run:
        assert run.finish() == 0, run.terminal()
    assert failed(run) == [1, 1] and run.verdict().healthy


def test_replica_with_a_nan_loss_does_not_restore_the_weights_that_caused_it(tmp_path):
    with TrainingRun(tmp_path, *BOTH, *cues((1, 0, "step", 3, "diverge"))) as run:
        assert run.finish() == 0, run.terminal()
    assert failed(run) == [1] and not run.events(CopyRestored)
    assert run.events(Step)[-1].loss < run.events(Step)[0].loss


def test_nan_in_all_replicas_ends_the_run_after_one_failure_of_each(tmp_path):
    plan = cues(*((replica, 0, "step", 3, f"say {replica}", f"hear {1 - replica}", "diverge") for replica in range(2)))
    with TrainingRun(tmp_path, *TWO, *plan) as run:
        assert run.finish() == 1
    assert sorted(failed(run)) == [0, 1] and "not finite" in run.events(RunFinished)[0].reason


@pytest.mark.parametrize(("interval", "source", "step"), [(0, "checkpoint", 20), (35, "copies", 20), (3, "copies", 22)])
def test_all_replicas_fail_and_continue_from_the_newest_state(tmp_path, interval, source, step):
    """With an interval of 35, the newest copy is the one from which the checkpoint was written."""
    plan = cues(*((replica, 0, "step", 24, f"say {replica}", f"hear {1 - replica}", "die") for replica in range(2)))
    with TrainingRun(
        tmp_path, *TWO, *plan, f"monarch.recovery.copy_interval={interval}", "checkpoint.interval=10"
    ) as run:
        assert run.finish() == 0, run.terminal()
    assert run.committed() == {0: [1, 2, 3], 1: [1, 2, 3]} and sorted(failed(run)) == [0, 1]
    assert [(event.source, event.step) for event in run.events(Restarted)] == [(source, step)]
    assert sorted(event.replica for event in run.events(CopyRestored)) == [0, 1] * (source == "copies")
    assert all(event.weight == 1 for event in commits(run)), "no replica idles"
    assert run.verdict().healthy


def test_replica_whose_global_parameters_change_is_healed_before_it_spoils_its_peer(tmp_path):
    with TrainingRun(tmp_path, *TWO, *cues((0, 0, "step", 13, "corrupt"))) as run:
        assert run.finish() == 0, run.terminal()
    assert [(event.outer_step, event.right, event.wrong) for event in run.events(ReplicasDiffer)] == [(1, [1], [0])]
    assert failed(run) == [0] and not run.events(CopyRestored)
    assert "its state after outer step 1 differs from that of replica 1" in run.terminal()


GIVEN_UP = ("monarch.recovery.max_failures=1", "checkpoint.interval=1000")


def test_survivor_of_two_replicas_trains_to_the_end(tmp_path):
    with TrainingRun(tmp_path, *TWO, *GIVEN_UP, *cues((1, 0, "step", 13, "die"))) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.participants for event in commits(run) if event.replica == 0] == [2, 1, 1]


def test_run_that_must_fail_saves_its_survivors_without_an_outer_step(tmp_path):
    """One survivor waits at the end of its window, and the other is in the middle of it."""
    three = ("monarch.min_replicas=3", *GIVEN_UP)
    plan = cues(
        (0, 0, "step", 19, "say ahead"), (1, 0, "step", 14, "hear lost"), (2, 0, "step", 13, "hear ahead", "die")
    )
    with TrainingRun(tmp_path, *three, *plan) as run:
        run.wait_for(ReplicaFailed)
        run.wait_for_step(0, 20)
        (tmp_path / "said_lost").touch()
        assert run.finish() == 1
        assert run.events(RunFinished)[0].reason.endswith("the others have saved step 20")
    assert newest_step_dir(sorted(run.folder.glob("replica_*/checkpoint")))[0] is None, "there is no model to export"
    assert "To resume" in run.terminal() and "To export" not in run.terminal()
    before, since = run.samples(1)[0], time.time()
    with TrainingRun(tmp_path, *three) as run:
        assert run.finish() == 0, run.terminal()
    assert [(event.step, event.replicas) for event in run.events(Resumed)] == [(20, [0, 1])]
    assert {(event.step, event.participants) for event in commits(run)} == {(10, 3), (20, 3), (30, 3)}
    assert min(event.step for event in run.events(Step) if event.time > since) == 21
    assert commits(run)[-1].seen_batches == [30, len(before) + 10, 20] and not set(before) & set(run.samples(1)[1])


def test_peers_do_not_wait_while_a_restarting_replica_builds_its_model(tmp_path):
    options = ("torchtitan.config=llama3_built_on_cue", "training.steps=10000", "dataloader.batch_seconds=0.05")
    with TrainingRun(tmp_path, *options, *cues((2, 0, "step", 3, "say slow", "die"))) as run:
        run.wait_until((tmp_path / "building").exists)
        since = time.time()
        run.wait_until(lambda: len({event.outer_step for event in commits(run) if event.time > since}) > 3, timeout=30)
        (tmp_path / "said_slow").unlink()
        run.wait_for(OuterStep, lambda event: event.replica == 2 and event.committed)
    assert len(run.events(ReplicaStarted)) == 4
