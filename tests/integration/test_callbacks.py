"""Callbacks of a user's own decide for all replicas, and what they know survives their replica."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from monarch_titan.control.events import Metrics, ReplicaFailed, ReplicaState
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

PLAN = {"slower": 2, "saves": 5, "ends": 12}
"""At which outer step one replica asks for what; all do it at the next one."""


def test_decisions_are_taken_together_and_state_is_healed(tmp_path: Path) -> None:
    options = (
        "monarch.callbacks=['tests.support.in_trainers.own_callback.Plan']",
        *(f"monarch.callback_options.Plan.{what}={when}" for what, when in PLAN.items()),
        "dataloader.batch_seconds=0.1",  # replica 1 is back before the end
        "training.steps=100000",
        "fault_tolerance.sync_steps=5",
        "lr_scheduler.decay_ratio=0.1",  # else it is another at each step
        "lr_scheduler.warmup_steps=0",
        "fault_tolerance.outer_optimizer.optimizer=torch.optim.AdamW",
        "fault_tolerance.outer_optimizer.lr=0.001",
        "checkpoint.enable=true",
        "checkpoint.interval=100000",
        "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 12']",
    )
    with TrainingRun(tmp_path, *options) as run:
        assert run.finish() == 0, run.terminal()
        assert [failure.replica for failure in run.events(ReplicaFailed)] == [1]
        counts = {(event.replica, event.values["outer_step"]): event.values["count"] for event in run.events(Metrics)}
        assert {outer_step for _, outer_step in counts} == set(range(1, PLAN["ends"] + 2))
        assert {replica for replica, _ in counts} == {0, 1, 2}
        assert all(count == outer_step for (_, outer_step), count in counts.items()), "who heals counts as its peers do"
        told = run.events(ReplicaState)
        states = {(state.outer_step, state.global_parameters, state.outer_optimizer) for state in told}
        assert len(states) == PLAN["ends"] + 1, "AdamW's moments heal, too"
        rates = {state.outer_step: state.lr for state in told}
        assert all(state.lr == rates[state.outer_step] for state in told)
        whole, half = rates[PLAN["slower"]], rates[PLAN["ends"] + 1]
        assert half == rates[PLAN["slower"] + 1] == pytest.approx(whole / 2)
        saved = {int(folder.name.partition("-")[2]) for folder in run.folder.glob("replica_0/checkpoint/step-*")}
        assert saved == {5 * (PLAN["saves"] + 1), 5 * (PLAN["ends"] + 1)}


PROGRAM = """
import monarch_titan as mt
from tests.support.programs.own_jobs import Count, stock

class Own(Count):
    pass

config = stock()
config.dump_folder, config.hf_assets_path, config.dataloader.dataset = "run", "byte_tokenizer", "local_text"
config.training.steps, config.training.seq_len, config.training.local_batch_size = 1, 16, 1
config.monarch.callbacks = [Count("first"), Count("second"), "__main__.Own"]
mt.train(config)
"""


def test_program_names_its_data_and_gives_callbacks_as_objects(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, command=(sys.executable, "-c", PROGRAM)) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.values for event in run.events(Metrics)] == [{"first": 1}, {"second": 1}, {"plain": 1}]
