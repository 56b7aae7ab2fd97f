"""The first weights of a new model, and the frozen ones under LoRA, on several ranks."""

import pytest
import torch
from safetensors.torch import load_file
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


def test_lora_leaves_router_and_bias_as_published_in_a_model_of_bfloat16(train, tmp_path):
    options = ("torchtitan.lora.rank=4", "checkpoint.export_dtype=bfloat16", *MODEL_ONLY)
    train("run", MODEL, *options, TENSORS, EXPERTS, size=2)
    published = load_file(tmp_path / MODEL / "model.safetensors")
    found = saved(tmp_path / "run", 4)
    bias, gate = (found[name] for name in sorted(found) if found[name].dtype == torch.float32)
    assert torch.equal(bias, published["model.layers.1.mlp.gate.e_score_correction_bias"])
    assert torch.equal(gate, published["model.layers.1.mlp.gate.weight"])
    assert all(tensor.any() for name, tensor in found.items() if ".lora_b." in name)
