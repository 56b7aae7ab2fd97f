"""How the controller ends a run whose code or data is to blame, and which later starts are refused."""

import asyncio
import contextlib
import os
import sys
import time
from types import SimpleNamespace

import pytest

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.events import CheckpointSaved, RepeatEnded, ReplicaFailed, RunEnding
from monarch_titan.control.folder.last_failure import LastFailure
from monarch_titan.control.in_memory_checkpoint_rules import CopyLocation
from monarch_titan.control.trainer_reports import CopyKept
from monarch_titan.controller.failures.final_message import FatalFailure, SavedBatches
from monarch_titan.controller.failures.incidents import FailureBlame, FailureIncident
from monarch_titan.errors import ConfigError
from monarch_titan.launch.schedulers import own_job
from monarch_titan.launch.schedulers.kubernetes import JOB_VARIABLE
from monarch_titan.plugin.prepare import _require_no_retry
from monarch_titan.plugin.run import _store_failure
from tests.support.controller import SavedSteps, fail, needs_copy, policy, settle, train

CLUSTER = {"hosted_lighthouse": True, "min_replicas": 1}


@pytest.fixture(autouse=True)
def _without_waiting(monkeypatch):
    """The time is up at the fifth try, as in a new job. ``test_blame.py`` has the hour."""
    monkeypatch.setattr("monarch_titan.controller.failures.incidents.REPEAT_SECONDS", 0.0)


def save(run, replica, step):
    cost = {"members": 1, "seconds": 1.0, "paused_seconds": 1.0, "bytes": 1}
    run.controller.receive(CheckpointSaved(replica=replica, step=step, outer_step=step // 20, **cost))


async def fail_at_batch_28(run, times):
    """Replica 1 fails at the first batch of each attempt, while its peers take an outer step each time."""
    for replica in range(3):
        run[replica].commit(1)
    for outer_step in range(2, 2 + times):
        run[1].begin(20 * outer_step - 11, batch=28)
        await fail(run, 1)
        for peer in (0, 2):
            run[peer].commit(outer_step)
        await settle()


def test_bad_batch_is_tried_by_a_peer_and_ends_the_run_with_the_option_that_skips_it():
    async def scenario(run):
        await fail_at_batch_28(run, 5)
        assert run[1].stopped and [hosts.bad for hosts in run.hosts].count(True) == 1
        run[0].tell_outer_step(7, committed=True, contributed=True, seen_batches=[140, 25, 140])
        run[0].begin(144, batch=28, shard=1)
        await fail(run, 0)
        assert run[2].ends and not any(hosts.bad for hosts in run.hosts)
        save(run, 2, 145)

    run = train(scenario, checkpoints=SavedSteps(), **CLUSTER)
    assert run.reason == (
        "the data fails each time at batch 28 of shard 1: it broke. Repair it and repeat the command, which resumes "
        "from step 145, or add 'monarch.skip_data=[145,4]' to skip that data"
    )
    assert len(run.events(RunEnding)) == 1 and run.events(ReplicaFailed)[-1].blame == "data"


@pytest.mark.parametrize("event", ["a peer trains the batch", "no peer takes it over", "the peers fail", "they finish"])
def test_replica_that_waits_for_a_peer_restarts(event):
    async def scenario(run):
        await fail_at_batch_28(run, 5)
        waiting = run[1]
        if event == "a peer trains the batch":
            run[0].commit(8, shard=1)
        elif event == "no peer takes it over":
            run[0].commit(20)
        elif event == "they finish":
            run[0].finish()
        else:
            await fail(run, 0)
            await fail(run, 2)
        await settle()
        assert run[1] is not waiting

    train(scenario, checkpoints=SavedSteps(), **CLUSTER)


@pytest.mark.parametrize(
    ("times", "is_trained", "outcomes"), [(2, False, ["untrained"]), (2, True, ["trained"]), (1, False, [])]
)
def test_run_that_reaches_its_last_step_succeeds_and_names_a_blocked_shard(times, is_trained, outcomes):
    async def scenario(run):
        await fail_at_batch_28(run, times)
        if is_trained:
            run[1].begin(99, batch=29)

    run = train(scenario)
    assert run.reason is None
    assert [(each.place, each.outcome) for each in run.events(RepeatEnded)] == [
        ("batch 28 of shard 1", outcome) for outcome in outcomes
    ]


def test_host_that_fails_at_one_batch_returns_the_first_time():
    async def scenario(run):
        for replica in range(3):
            run[replica].commit(1)
        suspect = run[1].hosts
        for outer_step, stays_excluded in ((2, False), (3, True)):
            (hosts := run[1].hosts).names = suspect.names  # the scheduler has lent the same machine again
            for _ in range(4):
                run[1].begin(20 * outer_step - 9)
                await fail(run, 1)
            assert hosts.bad
            run[1].commit(outer_step)
            assert hosts.bad == stays_excluded

    train(scenario, **CLUSTER)


def test_host_that_was_blamed_does_not_shield_the_next_bad_one():
    async def scenario(run):
        for outer_step in range(1, 9):
            run[1].commit(outer_step)
            run[1].begin(20 * outer_step + 5, batch=20 * outer_step + 4)
            await fail(run, 1)

    run = train(scenario, **CLUSTER)
    assert [each.blame for each in run.events(ReplicaFailed)] == ["", "", "", "host"] * 2


def test_replica_that_is_given_up_leaves_no_host_excluded():
    async def scenario(run):
        for _ in range(12):
            await fail(run, 1)

    run = train(scenario, policy=policy(max_failures=12), **CLUSTER)
    assert [each.action for each in run.events(ReplicaFailed)][3::4] == ["reallocate", "reallocate", "give up"]
    assert not any(hosts.bad for hosts in run.hosts)


def test_clock_outlasts_the_list_of_failures(monkeypatch):
    monkeypatch.setattr("monarch_titan.controller.failures.history.KEPT_FAILURES", 2)
    monkeypatch.setattr("monarch_titan.controller.failures.incidents.REPEAT_SECONDS", 1000.0)

    async def scenario(run):
        for seconds in (0.5, 0, 0, 0, 0):
            run[0].begin(21)
            await fail(run, 0)
            await asyncio.sleep(seconds)

    run = train(scenario, num_replicas=1, min_replicas=1, checkpoints=SavedSteps(), load_step=20, trained_seconds=9999)
    assert 900 < run.events(ReplicaFailed)[-1].seconds_left <= 999.5


def test_batch_that_takes_its_host_down_is_not_blamed_but_named_at_the_end():
    async def scenario(run):
        for replica in range(3):
            run[replica].commit(1)
        for outer_step in range(2, 12):
            run[1].begin(20 * outer_step - 11, batch=28)
            run[1].hosts.gone.set_result("host n1 does not answer")
            await settle()
            await settle()
            run[0].commit(outer_step)

    run = train(scenario, checkpoints=SavedSteps(), **CLUSTER)
    assert run.reason is None
    assert [(each.place, each.outcome) for each in run.events(RepeatEnded)] == [("batch 28 of shard 1", "untrained")]


def test_stop_while_a_step_keeps_failing_saves_the_copy_before_it():
    async def scenario(run):
        run[0].step(44)
        run[0].report(CopyKept, 0, step=44, location=CopyLocation(writer="a", stores=()), outer_step=2)
        run[0].begin(45)
        await fail(run, 0)
        assert run.controller.end("SIGINT")
        run[0].begin(45)
        await fail(run, 0)
        assert run[0].launch.saves_only and needs_copy(run[0].launch)

    run = train(scenario, num_replicas=1, min_replicas=1, checkpoints=SavedSteps(), load_step=20)
    assert run.reason.startswith("the run was stopped while step 45 failed: it broke")
    assert run.controller.ending.verdict is None, "a time limit must not count against the next job"


@pytest.mark.parametrize(
    ("committed", "skip_data", "batches", "steps"),
    [
        pytest.param({14: [0]}, (), range(14, 15), 15, id="a checkpoint within the first window"),
        pytest.param({0: [0], 10: [20], 20: [40]}, (), range(28, 30), 5, id="two batches in a step"),
        pytest.param({14: []}, (), range(0), 1, id="no outer steps"),
        pytest.param({14: []}, (14, 3), range(0), 4, id="a skip that was too short"),
    ],
)
def test_steps_to_skip_count_from_the_checkpoints_last_outer_step(committed, skip_data, batches, steps):
    saved = SavedBatches(skip_data)
    for step, counts in committed.items():
        saved.note_committed(step, counts)
    verdict = FatalFailure(FailureBlame.CODE, FailureIncident(owner="replica0", step=15, batches=batches))
    assert saved.steps_to_skip(verdict, 14, is_single=True) == steps


@pytest.mark.parametrize("end", ["saves", "fails", "needs hosts"])
def test_code_verdict_restarts_the_last_replica_alone_to_save_its_copy(end):
    async def scenario(run):
        for has_copy in (False,) * 4 + (True,):
            for replica in range(2):
                run[replica].begin(21)
                run[replica].commit(2)
                run[replica].begin(45)
            if has_copy:
                run[1].report(CopyKept, 0, step=44, location=CopyLocation(writer="a", stores=()), outer_step=2)
            await fail(run, 0)
            await fail(run, 1)
        assert run[1].launch.saves_only and needs_copy(run[1].launch) and run[0].stopped
        if end == "saves":
            save(run, 1, 44)
        elif end == "fails":
            await fail(run, 1)
        else:
            run.controller._records[1].enter_queue()
            await settle()
            assert run.task.done()

    run = train(scenario, num_replicas=2, min_replicas=1, checkpoints=SavedSteps(), load_step=20)
    assert run.reason == (
        "the code fails each time at step 45: it broke. "
        f"Repair it and repeat the command, which resumes from step {44 if end == 'saves' else 20}"
    )


# Later starts


@pytest.mark.parametrize(
    ("variables", "squeue", "is_retry"),
    [
        pytest.param({}, "", False, id="a terminal"),
        pytest.param({JOB_VARIABLE: "7"}, "", True, id="the next pod of the Job"),
        pytest.param({JOB_VARIABLE: "8"}, "", False, id="a new Job"),
        pytest.param({"SKYPILOT_TASK_ID": "7"}, "", True, id="SkyPilot's recovery"),
        pytest.param({"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}, "", True, id="requeued"),
        pytest.param({"SLURM_JOB_ID": "7"}, "", False, id="again in one allocation"),
        pytest.param({"SLURM_JOB_ID": "8"}, "1   999", True, id="queued before"),
        pytest.param({"SLURM_JOB_ID": "8"}, "1   1001", False, id="submitted afterwards"),
        pytest.param({"SLURM_JOB_ID": "8"}, "0   999", False, id="an older salloc"),
        pytest.param({"SLURM_JOB_ID": "8"}, "error", False, id="no answer"),
    ],
)
def test_only_a_job_from_before_the_failure_is_a_retry(variables, squeue, is_retry, monkeypatch, tmp_path):
    (program := tmp_path / "squeue").write_text(f"#!{sys.executable}\nprint({squeue!r})", encoding="utf-8")
    program.chmod(0o755)
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path), **variables})
    assert own_job.is_retry("7", 1000.5) is is_retry


@pytest.mark.parametrize(("steps", "is_refused"), [([3], False), ([3, 3], True), ([3, 4], False), ([3, 4, 4], True)])
def test_retry_is_refused_after_two_starts_have_ended_at_one_place(steps, is_refused, tmp_path, monkeypatch):
    monkeypatch.setenv(JOB_VARIABLE, "7")
    folder = RunFolder(tmp_path)
    for step in steps:
        last = LastFailure.read(folder.last_failure)
        _require_no_retry(last, folder)
        plan = SimpleNamespace(last_failure=last, job="7", saved=SimpleNamespace(folder=folder))
        _store_failure(plan, FatalFailure(FailureBlame.CODE, FailureIncident(owner="replica0", step=step)), "it broke")
    with pytest.raises(ConfigError, match="last two starts") if is_refused else contextlib.nullcontext():
        _require_no_retry(LastFailure.read(folder.last_failure), folder)


OF_RELEASE_5 = '{"reason": "it broke", "step": 3, "is_certain": true, "job": "7", "time": 1.0}'
"""That release refused the first retry."""


@pytest.mark.parametrize("text", ["", "[]", '{"step": 3}', OF_RELEASE_5])
def test_damaged_record_of_the_last_failure_is_ignored(text, tmp_path):
    failure = LastFailure(reason="it broke", place="step 3", is_repeated=True, job="", time=time.time())
    failure.write(path := tmp_path / "last_failure.json")
    assert LastFailure.read(path) == failure
    path.write_text(text, encoding="utf-8")
    assert LastFailure.read(path) is None
