"""``torchtitan.optimizer = "muon"`` with real ranks."""

from __future__ import annotations

import signal

import numpy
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


@pytest.mark.parametrize(
    ("model", "kind"),
    [("llama_tied", "context"), ("qwen3_moe", "pipeline"), ("deepseek_yarn", "expert"), ("gpt_oss", "")],
)
def test_each_family_has_muon_for_its_matrices_on_one_rank_and_on_two(train, tmp_path, model, kind):  # noqa: F811
    options = (MUON, "optimizer.param_groups.0.optimizer_kwargs.lr=0.01", "lr_scheduler.warmup_steps=1")
    options += ("training.seq_len=256", "checkpoint.interval=1", "checkpoint.keep_latest_k=0")
    one = train("one", model, *options)
    two = train("two", model, *options, *([f"parallelism.{kind}_parallel_degree=2"] if kind else []), size=2)
    assert all(steps[-1][0] < steps[0][0] - 0.2 for steps in (one, two))
    if kind in ("context", "pipeline"):  # both runs read the same data
        numpy.testing.assert_allclose([loss for loss, _ in two], [loss for loss, _ in one], rtol=5e-3)
    for name, kinds in states(tmp_path / "two/checkpoint/step-2").items():
        other = any(part in name for part in ("norm", "bias", "router", "sinks", "tok_embeddings", "lm_head"))
        assert (kinds == {"momentum_buffer"}) is not other, name
