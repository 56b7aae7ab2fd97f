"""Callbacks of a user's own decide for all replicas, and what they know survives their replica."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    Metrics,
    ReplicaFailed,
    ReplicaState,
    Step,
    Validation,
)
from tests.support.runs.harness import NO_COPIES, TrainingRun
from tests.support.runs.outliers import write_squares

pytestmark = pytest.mark.integration

TOKENS = 32
"""Per rank and step."""


PROGRAM = """
import monarch_titan as mt
from tests.support.programs.own_jobs import Count
from tests.support.titan import debug_config

class Own(Count):
    pass

config = mt.MonarchTrainer.Config.based_on(debug_config(seq_len=16, batch=1))
config.dump_folder, config.hf_assets_path, config.dataloader.dataset = "run", "byte_tokenizer", "local_text"
config.training.steps = 1
config.monarch.callbacks = [Count("first"), Count("second"), "__main__.Own"]
mt.train(config)
"""


def test_program_names_its_data_and_gives_callbacks_as_objects(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, command=(sys.executable, "-c", PROGRAM)) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.values for event in run.events(Metrics)] == [{"first": 1}, {"second": 1}, {"plain": 1}]


def test_replica_of_two_ranks_heals_with_its_callback(tmp_path):
    options = (
        *("monarch.num_replicas=2", "fault_tolerance.sync_steps=5"),
        *("fault_tolerance.outer_optimizer.optimizer=torch.optim.AdamW", "fault_tolerance.outer_optimizer.lr=0.01"),
        *("monarch.procs_per_host=2", "monarch.min_replicas=2", "training.steps=1000", "metrics.log_freq=2"),
        "monarch.callbacks=['tests.support.in_trainers.own_callback.Plan']",
        *(f"monarch.callback_options.Plan.{option}" for option in ("slower=1", "saves=4", "ends=6")),
        *("validator.enable=true", "validator.freq=15", "validator.steps=-1"),
        *("validator.dataloader.dataset=local_text", f"validator.dataloader.dataset_path={write_squares(tmp_path, 7)}"),
        *("dataloader.shard=3", "dataloader.faults=['SIGKILL at batch 12']", NO_COPIES),
    )
    with TrainingRun(tmp_path, *options) as run:
        run.assert_ended_well(survivors=(0,))
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    assert run.verdict().healthy
    assert len(models := run.last_models()) == 2 and len(set(models)) == 1
    first, second = run.samples(3)
    assert second[:2] == first[10:], "the lost window is read again"

    counts = [(event.values["count"], event.values["outer_step"]) for event in run.events(Metrics) if event.replica]
    assert counts == [(step, step) for step in range(1, 8)]
    rates = {state.outer_step: state.lr for state in run.events(ReplicaState)}
    assert rates[2] == rates[7] == pytest.approx(rates[1] / 2)
    assert run.saved_steps(0) == run.saved_steps(1) == {25, 35}

    losses = {(event.step, event.replica): event.loss for event in run.events(Validation)}
    assert losses[30, 0] == losses[30, 1] < losses[1, 0]

    survivor, healed = ([event for event in run.events(Step) if event.replica == replica] for replica in (0, 1))
    assert [event.tokens / (2 * TOKENS) for event in survivor] == [1, 1] + [2] * 16
    assert [event.tokens / (2 * TOKENS) for event in healed if event.step > 15] == [1] + [2] * 9
    assert sum(event.seconds for event in survivor[1:]) == pytest.approx(survivor[-1].time - survivor[0].time, rel=0.1)
