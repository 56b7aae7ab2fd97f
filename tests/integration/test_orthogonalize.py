"""``fault_tolerance.outer_optimizer.orthogonalize`` with real ranks."""

from __future__ import annotations

import signal

import pytest

from monarch_titan.control.events import OuterStep, OutlierFound, ReplicaFailed, Resumed, Step
from tests.support.runs.harness import TrainingRun
from tests.support.whole_updates import ON, ONE_OUTER_STEP, assert_is_plain_torch

pytestmark = pytest.mark.integration

MODELS = "tests.support.runs.small"
LAYOUTS = {
    "one_rank": ("llama3_deeper", 1, ""),
    "uneven_fsdp": ("llama3_deeper", 3, ""),
    "hsdp": ("llama3_deeper", 4, "data_parallel_replicate"),
    "fsdp_and_tensor": ("llama3_deeper", 4, "tensor_parallel"),
    "fsdp_and_pipeline": ("llama3_deeper", 4, "pipeline_parallel"),
    "experts_on_one_rank": ("deepseek_v3", 1, ""),
    "fsdp_tensor_and_expert": ("deepseek_v3", 4, "tensor_parallel expert_parallel"),
}


@pytest.mark.ci(case="fsdp_and_tensor")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_outer_step_is_that_of_plain_torch_on_whole_tensors(tmp_path, layout):
    model, ranks, kinds = LAYOUTS[layout]
    (config := tmp_path / "job.toml").write_text(f'torchtitan = {{module = "{MODELS}", config = "{model}"}}')
    options = [f"parallelism.{kind}_degree=2" for kind in kinds.split()]
    options += [f"monarch.procs_per_host={ranks}", "training.local_batch_size=2", "training.seq_len=32"]
    with TrainingRun(tmp_path, *options, *ONE_OUTER_STEP, config=config) as run:
        assert_is_plain_torch(run, ranks, tolerance=1e-3)


def test_replicas_stay_equal_through_a_kill_and_resumes_that_turn_it_off_and_on(tmp_path):
    options = ("monarch.num_replicas=2", "monarch.procs_per_host=2", "fault_tolerance.sync_steps=4")
    options += ("fault_tolerance.num_fragments=2", "fault_tolerance.fragment_sync_delay=1")
    options += ("float8_comm.between_replicas=true", "float8_comm.min_numel=1", "fault_tolerance.outer_state=host")
    options += ("lr_scheduler.warmup_steps=2", "lr_scheduler.total_steps=400", "dataloader.batch_seconds=0.05")
    fault = "monarch.faults.schedule=['SIGKILL replica 1 rank 1 at step 7']"
    with TrainingRun(tmp_path, *options, ON, fault, "training.steps=400") as run:
        failed = run.wait_for(ReplicaFailed)
        run.wait_for(OuterStep, lambda step: step.time > failed.time and step.replica == 1 and step.contributed)
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == 128 + signal.SIGTERM, run.terminal()
    stopped = max(step.step for step in run.events(OuterStep))
    for steps, switch in ((stopped + 8, ()), (stopped + 16, (ON,))):
        with TrainingRun(tmp_path, *options, *switch, f"training.steps={steps}") as run:
            assert run.finish() == 0, run.terminal()
    assert [resumed.step for resumed in run.events(Resumed)] == [stopped, stopped + 8]
    assert len(run.events(ReplicaFailed)) == 1 and not run.events(OutlierFound)
    models = run.last_models()  # of one replica at the three ends, and then of the other
    assert len(models) == 6 and models[:3] == models[3:]
    losses = [step.loss for step in run.events(Step) if step.replica == 0]
    assert losses[-1] < losses[0] - 0.2
