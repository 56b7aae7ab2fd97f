"""The three ways to train end in the same run; so does TorchTitan's plain one, without us."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from monarch_titan.config.loader import load
from monarch_titan.control.events import OuterStep, ReplicaFailed, RunStarted, Step
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun
from tests.support.titan import by_release

pytestmark = pytest.mark.integration

FLAGS = {
    "monarch.num_replicas": "2",
    "monarch.procs_per_host": "1",
    "training.steps": "8",
    "training.seq_len": "32",
    "training.local_batch_size": "1",
    "fault_tolerance.sync_steps": "4",
}
OVERRIDES = [f"{key}={value}" for key, value in FLAGS.items()]
SPAWNED = ["monarch.fork_server=false", "debug.seed=null", PEER_WAITS, NO_COPIES]
SPAWNED += ["monarch.recovery.heal_within_window=false", "monarch.missed_steps=drop"]  # to compare each step's loss
SPAWNED += ["monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 6']"]
LIBRARY = """
import asyncio, sys, monarch_titan as mt

async def cell():
    summary = mt.train(mt.load(*sys.argv[1:]))
    await asyncio.sleep(0)
    assert summary.status == "succeeded" and summary.outer_steps == 2, summary

asyncio.run(cell())
"""
"""As in a notebook, where a loop runs already."""


def _titans_arguments(folder: Path) -> list[str]:
    """Return the arguments of TorchTitan's entry point for the same job. Only 0.3 takes options as flags."""
    lines = [f"{key} = {value}" for key, value in FLAGS.items()]
    (folder / "flags.toml").write_text("\n".join(['extends = "base.toml"', 'dump_folder = "run"', *lines]))
    (folder / "base.toml").write_text('[torchtitan]\nmodule = "monarch_titan"\nconfig = "llama3_debug_diloco"\n')
    flags = [f"--{key}={value}" for key, value in (FLAGS | {"dump_folder": "run"}).items()]
    return ["--module", "monarch_titan", "--config", *by_release(["llama3_debug_diloco", *flags], ["flags.toml"])]


def _losses(run: TrainingRun) -> dict[tuple[int, int], float]:
    return {(event.replica, event.step): event.loss for event in run.events(Step)}


def test_all_doors_lead_to_the_same_run(tmp_path: Path) -> None:
    """The last one from the configuration that a run has left behind, without a seed or a fork server, with a kill."""
    base = tmp_path / "base.toml"
    (tmp_path / "own_program.py").write_text(LIBRARY)
    folder = f"dump_folder={tmp_path / 'run'}"
    train = [sys.executable, "-m", "monarch_titan", "train"]
    titan = [sys.executable, "-m", "torchtitan.train", *_titans_arguments(tmp_path)]
    doors = {
        "toml": (True, [*train, str(base), *OVERRIDES, folder]),
        "torchtitan": (False, titan),  # what it imports first is part of it
        "library": (
            True,
            [sys.executable, "-m", "own_program", str(tmp_path / "toml" / "config.toml"), *SPAWNED, folder],
        ),
    }
    losses, failures = {}, {}
    for door, (warm, command) in doors.items():
        with TrainingRun(tmp_path, command=command, warm=warm) as run:
            assert run.finish() == 0, run.terminal()
            assert run.events(RunStarted)[-1].num_replicas == 2
            assert len([event for event in run.events(OuterStep) if event.committed]) == 4
            losses[door] = _losses(run)
            failures[door] = [event.cause for event in run.events(ReplicaFailed)]
            assert run.left_over() == []
        run.folder.rename(tmp_path / door)
    assert (
        losses["toml"]
        == losses["torchtitan"]
        == losses["library"] | {step: loss for step, loss in losses["toml"].items() if step[0] == 1}
    )
    # Without a fork server, Monarch may take note of its end before we can.
    assert failures.pop("library") in (["killed by SIGKILL"], ["its process is gone"])
    assert failures == {"toml": [], "torchtitan": []}
    assert len(losses["toml"]) == 16


def test_torchrun_trains_one_replica_plainly(tmp_path: Path) -> None:
    command = [
        *(sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"),
        *("-m", "tests.support.programs.titan_main", *_titans_arguments(tmp_path)),
    ]
    with TrainingRun(tmp_path, command=command, warm=False) as run:
        assert run.finish() == 0, run.terminal()
        assert "Training completed" in run.terminal()
        assert run.terminal().count("monarch.num_replicas = 2 is ignored under torchrun") == 1
        assert not (run.folder / "events.jsonl").exists()
        assert run.left_over() == []


def test_mistake_costs_one_line_and_no_process(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, "monarch.min_replicas=9") as run:
        assert run.finish(60) == 2
        rule = "monarch.min_replicas must be between 1 and monarch.num_replicas (3), got 9."
        assert run.terminal().strip().splitlines() == [f"monarch-titan: error: command line: {rule}"]
        assert not run.folder.exists()


KILL = '["SIGKILL replica 1 rank 0 at step 3"]'

FUNCTION = f"""
import monarch_titan as mt
from monarch_titan.titan import installed

def replicas():
    config = mt.MonarchTrainer.Config.based_on(installed.base_configs().debug_config("llama3"), dump_folder="run")
    installed.titan_options(config).steps = 6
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


@pytest.mark.parametrize("form", FORMS)
def test_entry_point_of_torchtitan_trains_a_users_job(tmp_path, form, monkeypatch):
    (tmp_path / "mine.py").write_text(FUNCTION, encoding="utf-8")
    (tmp_path / "my.toml").write_text(FILE, encoding="utf-8")
    module, config = FORMS[form]
    command = [sys.executable, "-m", "torchtitan.train", "--module", module, "--config", config]
    with TrainingRun(tmp_path, command=command, warm=False) as run:  # what it imports first is part of it
        run.assert_ended_well(survivors=(0,))
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    monkeypatch.syspath_prepend(tmp_path)
    assert load(run.folder / "config.toml").monarch.num_replicas == 2
    sys.modules.pop("mine", None)
