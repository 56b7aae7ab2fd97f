"""``torchtitan.optimizer = "muon"`` with real ranks."""

from __future__ import annotations

import signal

import pytest

from monarch_titan.control.events import OuterStep, ReplicaFailed, Resumed, Step
from tests.support.runs.harness import TrainingRun, load_checkpoint
from tests.support.runs.published_ranks import ranks, train  # noqa: F401

pytestmark = pytest.mark.integration

MUON = "torchtitan.optimizer=muon"


def states(step):
    """Return parameter -> the names of its optimizer's state in a checkpoint."""
    found = {}
    for key in load_checkpoint(step):
        if key.startswith("optimizer.state."):
            name, _, kind = key.removeprefix("optimizer.state.").rpartition(".")
            found.setdefault(name, set()).add(kind)
    return found


def test_two_replicas_of_two_ranks_survive_a_kill_and_a_stop(tmp_path, warm_process):
    options = (MUON, "monarch.num_replicas=2", "monarch.procs_per_host=2", "fault_tolerance.sync_steps=5")
    options += ("optimizer.param_groups.0.optimizer_kwargs.lr=0.005", "lr_scheduler.warmup_steps=2")
    options += ("monarch.recovery.copy_interval=0", "dataloader.batch_seconds=0.05")
    fault = "monarch.faults.schedule=['SIGKILL replica 1 rank 1 at step 7']"
    with TrainingRun(tmp_path, *options, fault, "lr_scheduler.total_steps=400", "training.steps=400") as run:
        failed = run.wait_for(ReplicaFailed)
        run.wait_for(OuterStep, lambda step: step.time > failed.time and step.replica == 1 and step.contributed)
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == 128 + signal.SIGTERM, run.terminal()
        run.assert_healed_like_peers()
    stopped = max(step.step for step in run.events(OuterStep))
    saved = states(run.folder / f"replica_1/checkpoint/step-{stopped}")
    muon = {name for name, kinds in saved.items() if kinds == {"momentum_buffer"}}
    assert muon == {name for name in saved if name.startswith("layers.") and "norm" not in name} != set()
    assert all("exp_avg" in kinds for name, kinds in saved.items() if name not in muon)

    more = (*options, "lr_scheduler.total_steps=400", f"training.steps={stopped + 10}")
    with TrainingRun(tmp_path, *more, "torchtitan.optimizer=adamw") as refused:
        assert refused.finish() == 2
        assert 'torchtitan.optimizer must be "muon", as when the checkpoint was written' in refused.terminal()
    with TrainingRun(tmp_path, *more) as run:
        assert run.finish() == 0, run.terminal()
    assert [resumed.step for resumed in run.events(Resumed)] == [stopped]
    assert len(run.events(ReplicaFailed)) == 1 and run.verdict().healthy
    models = run.last_models()  # of both replicas, at the stop and at the end
    assert len(models) == 4 and models[:2] == models[2:]
    losses = [step.loss for step in run.events(Step) if step.replica == 0]
    assert losses[-1] < losses[0] - 0.5
