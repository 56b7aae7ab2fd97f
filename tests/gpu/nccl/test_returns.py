"""On a GPU, a replica that returns compiles its kernels and pins its memory before it joins its peers."""

from __future__ import annotations

import itertools
import os
import signal

import pytest

from monarch_titan.control.events import OuterStep, ReplicaStarted, ReplicaState, Step
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

JOB = """
torchtitan = {{module = "tests.support.in_trainers.gpu_models", config = "{}"}}
training = {{seq_len = 32, local_batch_size = 1}}
fault_tolerance.sync_steps = 2
checkpoint = {{enable = true, interval = 1000}}
metrics.log_freq = 1
monarch = {{num_replicas = 2, compare_replicas = "outer_step", recovery.hang_timeout_seconds = 60}}
"""


def _job(folder, name):
    (path := folder / "job.toml").write_text(JOB.format(name), encoding="utf-8")
    return path


def test_pass_before_joining_leaves_no_trace(tmp_path, gpus):
    """A spare takes over after such a pass, with the routers' counters and the random state as they were."""
    options = (
        "parallelism.expert_parallel_degree=2",
        "training.steps=8",
        "fault_tolerance.sync_steps=8",
        "monarch.num_replicas=1",
        "monarch.procs_per_host=2",
    )
    options += ("monarch.recovery.copy_interval=1",)
    kill, results = ("monarch.spares=1", "monarch.faults.schedule=['SIGKILL replica 0 rank 0 at step 4']"), []
    for name, more in (("undisturbed", ()), ("killed", kill)):
        (here := tmp_path / name).mkdir()
        with TrainingRun(here, *options, *more, config=_job(here, "deepseek_v3"), environment=gpus) as run:
            assert run.finish() == 0, run.terminal()
        losses = {event.step: event.loss for event in run.events(Step)}
        results.append((losses, {event.rank: event.global_parameters for event in run.events(ReplicaState)}))
    assert [event.spare for event in run.events(ReplicaStarted)] == [None, 0]
    assert any(
        "step compiled the kernels" in log.read_text(encoding="utf-8") for log in run.folder.glob("*/rank_0.log")
    )
    assert results[0] == results[1]


def test_returning_rank_pins_before_it_connects(tmp_path, gpus):
    """Killed before its first copy, it returns to no memory. Killed again, it finds that of the attempt before."""

    def trains_on(attempt):
        start = run.wait_for(ReplicaStarted, lambda each: (each.replica, each.attempt) == (1, attempt))
        first = run.wait_for(OuterStep, lambda each: each.replica == 1 and each.time > start.time and each.contributed)
        run.wait_for(OuterStep, lambda each: each.replica == 1 and each.step > first.step + 4)
        return (tmp_path / f"calls_{start.pids[0]}").read_text(encoding="utf-8").split()

    options = "training.steps=100000", "monarch.procs_per_host=1"
    options += ("checkpoint.interval=4", "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 1']")
    with TrainingRun(tmp_path, *options, config=_job(tmp_path, "noting_pins"), environment=gpus) as run:
        calls = [trains_on(1)]
        os.kill(run.started(1).pids[0], signal.SIGKILL)
        calls.append(trains_on(2))
        run.process.terminate()
        run.finish(120)
    for each in calls:
        assert [name for name, _ in itertools.groupby(each)] == ["pin", "connect", "quorum"]
