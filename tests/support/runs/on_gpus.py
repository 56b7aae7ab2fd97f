"""A small job for GPUs or their stand-in."""

import tomlkit

from monarch_titan.config.loader import find
from monarch_titan.control.events import OuterStep, ReplicaFailed, RunStarted

SMALL = """
torchtitan = {module = "tests.support.in_trainers.gpu_models", config = "small_llama3"}
training = {seq_len = 16, local_batch_size = 1}
dataloader = {record = ".", events = "run/events.jsonl"}
metrics.log_freq = 1
monarch = {procs_per_host = 1, compare_replicas = "outer_step", recovery.hang_timeout_seconds = 120}
"""


def job(folder, recipe=None):
    """Write a small job, with the options of a recipe for its communication."""
    tables = {} if recipe is None else find(recipe).plain()
    own = {name: tables[name] for name in ("fault_tolerance", "float8_comm", "comm") if name in tables}
    (path := folder / "job.toml").write_text(SMALL + tomlkit.dumps(own), encoding="utf-8")
    return path


def assert_retried_at_once(run, survivors):
    """The survivors have given up the sum with the dead replica, long before the timeout, and kept their window."""
    (failure,) = run.events(ReplicaFailed)
    assert run.events(RunStarted)[0].device == "cuda" and failure.cause == "killed by SIGKILL"
    for replica in survivors:
        steps = [event for event in run.events(OuterStep) if event.replica == replica]
        (lost,) = [event for event in steps if not event.committed]
        assert lost.time < failure.time + 15 and steps[steps.index(lost) + 1].contributed


def assert_second_step_retried(run):
    """Of six synchronous steps. The head, the block and the embedding are a bucket each, so sum 4 is in step 2."""
    assert_retried_at_once(run, survivors=(0,))
    commits = [event.committed for event in run.events(OuterStep) if event.replica == 0]
    assert commits == [True, False, True, True, True, True, True]
    assert "during their all-reduce" not in run.terminal()
