"""Runs through TorchTitan's own entry point, which the tests of both versions share."""

from __future__ import annotations

import sys

from monarch_titan.config.loader import load
from monarch_titan.control.events import ReplicaFailed
from tests.support.runs.harness import TrainingRun

KILL = '["SIGKILL replica 1 rank 0 at step 3"]'

FUNCTION = f"""
import monarch_titan as mt
from monarch_titan import titan

def replicas():
    config = mt.MonarchTrainer.Config.based_on(titan.debug_config("llama3"), dump_folder="run")
    titan.facts(config).steps = 6
    config.fault_tolerance.sync_steps = 2
    config.monarch.num_replicas = config.monarch.min_replicas = 2
    config.monarch.compare_replicas, config.monarch.faults.schedule = "outer_step", {KILL}
    return config
"""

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

FORMS = {"function": ("mine", "replicas"), "file": ("monarch_titan", "my.toml")}


def trains_through_a_kill(folder, form, monkeypatch):
    (folder / "mine.py").write_text(FUNCTION, encoding="utf-8")
    (folder / "my.toml").write_text(FILE, encoding="utf-8")
    module, config = FORMS[form]
    command = [sys.executable, "-m", "torchtitan.train", "--module", module, "--config", config]
    with TrainingRun(folder, command=command, warm=False) as run:  # what it imports first is part of it
        run.assert_ended_well(survivors=(0,))
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    monkeypatch.syspath_prepend(folder)
    assert load(run.folder / "config.toml").monarch.num_replicas == 2
    sys.modules.pop("mine", None)
