"""The first weights of a new model, and the frozen ones under LoRA, on several ranks."""

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.support.runs.published_ranks import ranks, train  # noqa: F401

# ruff: noqa: F811 (fixtures)

pytestmark = pytest.mark.integration

MODEL = "deepseek_yarn"
MODEL_ONLY = ("checkpoint.last_save_in_hf=false", "checkpoint.last_save_model_only=true")
TENSORS = "parallelism.tensor_parallel_degree=2"
EXPERTS = "parallelism.expert_parallel_degree=2"


def saved(run, step):
    (folder,) = run.rglob(f"step-{step}")  # TorchTitan 0.5 puts it into checkpoint/exports
    dcp_to_torch_save(folder, run / "model.pt")
    return torch.load(run / "model.pt")


@pytest.mark.parametrize(("size", "layout"), [(3, ()), (4, (TENSORS, EXPERTS))])
def test_new_model_has_the_weights_that_it_has_on_one_rank(train, tmp_path, size, layout):
    unchanged = ("training.steps=1", "optimizer.param_groups.0.optimizer_kwargs.lr=1e-30")
    options = ("torchtitan.train_from_scratch=true", "checkpoint.export_dtype=float32", *unchanged, *MODEL_ONLY)
    train("one", MODEL, *options)
    train("several", MODEL, *options, *layout, size=size)
    found = saved(tmp_path / "several", 1)
    for name, expected in saved(tmp_path / "one", 1).items():
        assert "expert_bias" in name or torch.allclose(found[name], expected, rtol=0, atol=1e-20), name
