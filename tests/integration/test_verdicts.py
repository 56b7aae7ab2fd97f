"""Runs whose code or data fails in every attempt, with errors whose texts say nothing."""

import re

import pytest

from monarch_titan.control.events import BatchesSkipped, ReplicaFailed, Resumed, RunStarted
from monarch_titan.launch.schedulers.kubernetes import JOB_VARIABLE
from tests.support.in_trainers.mistakes import mistake
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

PAIR = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=5", "checkpoint.interval=10")


def test_crash_at_a_step_saves_the_step_before_refuses_the_second_retry_and_resumes_after_the_repair(tmp_path):
    options = *PAIR, "training.steps=30", "monarch.recovery.copy_interval=1", *mistake("abort", step=18)

    def start(job):
        return TrainingRun(tmp_path, *options, environment={JOB_VARIABLE: job})

    for _ in range(2):
        with start("first") as run:
            assert run.finish() == 1, run.terminal()
            assert "step 18 keeps failing, probably because of the code" in run.terminal()
            assert "the code fails each time at step 18: killed by SIGABRT" in run.terminal().splitlines()[-1]
            saved = int(re.search(r"resumes from step (\d+)", run.terminal().splitlines()[-1])[1])
            assert saved in (16, 17), "the copy of step 17 may still have been under way"
    with start("first") as run:
        assert run.finish() == 2
        assert "this job is a scheduler's retry" in run.terminal() and len(run.events(RunStarted)) == 2
    (tmp_path / "repaired").touch()
    with start("second") as run:
        assert run.finish() == 0, run.terminal()
        assert run.events(Resumed)[-1].step == saved and run.verdict().healthy
        assert not (run.folder / "last_failure.json").exists()


def test_bad_batch_ends_the_run_and_the_printed_option_skips_it(tmp_path):
    pace = "dataloader.batch_seconds=0.2", "monarch.recovery.max_backoff_seconds=1"
    options = *PAIR, *pace, *mistake("exception", batch=12)
    with TrainingRun(tmp_path, *options, "training.steps=2000") as run:
        assert run.finish() == 1, run.terminal()
        last_line = run.terminal().splitlines()[-1]
        assert "the data fails each time at batch 12 of shard 1" in last_line
        failed = [each.replica for each in run.events(ReplicaFailed)]
        assert failed[-1] == 0 and "batch 12 of shard 1 keeps failing" in run.terminal()
        assert run.events(BatchesSkipped) == []
    skip, saved = re.search(r"'(monarch.skip_data=\[(\d+),\d+\])'", last_line).groups()
    with TrainingRun(tmp_path, *options, skip, f"training.steps={int(saved) + 20}") as run:
        failures = len(run.events(ReplicaFailed))
        assert run.finish() == 0, run.terminal()
        assert len(run.events(ReplicaFailed)) == failures
        (skipped,) = (each for each in run.events(BatchesSkipped) if each.shard == 1)
        assert skipped.first_batch + skipped.batches == 13


def test_run_without_checkpoints_is_retried_once(tmp_path):
    options = *PAIR, "checkpoint.enable=false", "monarch.recovery.copy_interval=0", *mistake("exception", step=8)
    codes = []
    for _ in range(3):
        with TrainingRun(tmp_path, *options, environment={JOB_VARIABLE: "job"}) as run:
            codes.append(run.finish())
    assert codes == [1, 1, 2], run.terminal()
