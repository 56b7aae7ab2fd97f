"""``fault_tolerance.outer_optimizer.orthogonalize`` with real ranks."""

from __future__ import annotations

import pytest

from tests.support.runs.harness import TrainingRun
from tests.support.whole_updates import ONE_OUTER_STEP, assert_is_plain_torch

pytestmark = pytest.mark.integration

MODELS = "tests.support.runs.small"
LAYOUTS = {
    "fsdp_and_tensor": ("llama3_deeper", 4, "tensor_parallel"),
    "fsdp_tensor_and_expert": ("deepseek_v3", 4, "tensor_parallel expert_parallel"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_outer_step_is_that_of_plain_torch_on_whole_tensors(tmp_path, layout):
    model, ranks, kinds = LAYOUTS[layout]
    (config := tmp_path / "job.toml").write_text(f'torchtitan = {{module = "{MODELS}", config = "{model}"}}')
    options = [f"parallelism.{kind}_degree=2" for kind in kinds.split()]
    options += [f"monarch.procs_per_host={ranks}", "training.local_batch_size=2", "training.seq_len=32"]
    with TrainingRun(tmp_path, *options, *ONE_OUTER_STEP, config=config) as run:
        assert_is_plain_torch(run, ranks, tolerance=1e-3)
