"""The figures that people watch besides the loss, from real runs."""

from __future__ import annotations

import re

import pytest

from monarch_titan.control.events import OuterStep, Step
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("degree", ["data_parallel_shard", "tensor_parallel"])
@pytest.mark.ci(case="shard")
def test_update_norm_counts_each_parameter_once(tmp_path, degree):
    """With local SGD, the only member's update is the outer step."""
    alone = "monarch.num_replicas=1", "monarch.max_replicas=2", "fault_tolerance.semi_sync_method=local_sgd"
    ranks = "monarch.procs_per_host=2", f"parallelism.{degree}_degree=2"
    steps = "training.steps=10", "fault_tolerance.sync_steps=5", "lr_scheduler.warmup_steps=4", "metrics.log_freq=1"
    with TrainingRun(
        tmp_path, *alone, *ranks, *steps, "monarch.callbacks=[tests.support.in_trainers.readings.Distances]"
    ) as run:
        assert run.finish() == 0, run.terminal()
    log = (run.folder / "replica_0/rank_0.log").read_text()
    assert run.events(OuterStep)[-1].update_norm == pytest.approx(float(re.search(r"distance (\S+)", log)[1]), rel=1e-4)
    logged = [float(each) for each in re.findall(r"grad_norm: +([\d.]+)", log)]
    assert [step.grad_norm for step in run.events(Step)] == pytest.approx(logged, abs=1e-4)
    assert [step.lr for step in run.events(Step)][:4] == [0.0002, 0.0004, 0.0006, 0.0008]
    assert {step.mfu for step in run.events(Step)} == {None}
