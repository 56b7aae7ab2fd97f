"""TorchTitan's own entry point trains a job with replicas."""

from __future__ import annotations

import sys

import pytest

from monarch_titan.config.loader import load
from monarch_titan.control.events import ReplicaFailed
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun

pytestmark = pytest.mark.integration

SPAWNED = ["monarch.fork_server=false", "debug.seed=null", PEER_WAITS, NO_COPIES]
SPAWNED += ["monarch.recovery.heal_within_window=false", "monarch.missed_steps=drop"]  # to compare each step's loss
SPAWNED += ["monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 6']"]


KILL = '["SIGKILL replica 1 rank 0 at step 3"]'


FILE = f"""
dump_folder = "run"
torchtitan = {{module = "monarch_titan", config = "llama3_debug_diloco"}}
training = {{steps = 6, seq_len = 32, local_batch_size = 1}}
fault_tolerance.sync_steps = 2
[monarch]
num_replicas = 2
min_replicas = 2
procs_per_host = 1
compare_replicas = "outer_step"
faults.schedule = {KILL}
"""


def test_entry_point_of_torchtitan_trains_a_users_job(tmp_path):
    (tmp_path / "my.toml").write_text(FILE, encoding="utf-8")
    command = [sys.executable, "-m", "torchtitan.train", "--module", "monarch_titan", "--config", "my.toml"]
    with TrainingRun(tmp_path, command=command, warm=False) as run:  # what it imports first is part of it
        run.assert_ended_well(survivors=(0,))
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    assert load(run.folder / "config.toml").monarch.num_replicas == 2
