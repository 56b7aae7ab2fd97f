"""The memory estimate on TorchTitan 0.4. ``test_float8.py`` compares it with that on 0.3."""

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torchtitan.components.optim import EMA
from torchtitan.distributed.activation_remat import (
    ActivationRematConfig,
    DefaultActivationRematConfig,
    FullActivationRematConfig,
)
from torchtitan.distributed.spmd_types import spmd_sparse_mesh
from torchtitan.models.common.attention import FlexInnerAttention, VarlenInnerAttention
from torchtitan.models.common.aux_loss import AuxLoss
from torchtitan.models.common.linear import GroupedLinear

from monarch_titan.config.loader import load
from monarch_titan.estimate.job_fit import measure
from monarch_titan.estimate.plan import layout
from monarch_titan.titan import installed
from monarch_titan.titan.v4.remat import all_elements, saved_elements

pytestmark = pytest.mark.slow

TOKENS = 16
TP, EP = "parallelism.tensor_parallel_degree=2", "parallelism.expert_parallel_degree=2"
POLICIES = {
    "none": None,
    "default": DefaultActivationRematConfig(),
    "full": FullActivationRematConfig(),
    "all": ActivationRematConfig(save_regions=["*"]),
    "attention": ActivationRematConfig(save_regions=["*inner_attention"]),
    "products": ActivationRematConfig(save_regions=["*.linear", "*.grouped_mm"], recompute_regions=["*.w13.linear"]),
}


class Allocations(TorchDispatchMode):
    """Records the storages that operators create."""

    def __init__(self):
        super().__init__()
        self.sizes = {}

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        def storages(tree):
            found = [each.untyped_storage() for each in tree_leaves(tree) if torch.is_tensor(each)]
            return {StorageWeakRef(each): each.nbytes() for each in found}

        result, given = operator(*args, **kwargs or {}), storages((args, kwargs))
        self.sizes |= {storage: size for storage, size in storages(result).items() if storage not in given}
        return result

    def alive(self):
        return sum(size for storage, size in self.sizes.items() if not storage.expired())


class FlashAttention(torch.autograd.Function):
    """Saves the tensors that the GPU kernels save."""

    @staticmethod
    def forward(ctx, q, k, v):
        output = q.new_zeros(*q.shape[:2], v.shape[2])
        ctx.save_for_backward(q, k, v, output, torch.zeros(q.shape[:2]))
        return output


class FusedNorm(torch.autograd.Function):
    """Saves the tensors that the GPU kernel saves."""

    @staticmethod
    def forward(ctx, x, *_):
        ctx.save_for_backward(x, torch.zeros(x.shape[:-1]))
        return x.clone()


@pytest.fixture
def gpu_kernels(monkeypatch):
    def attention(self, q_THK, k_THK, v_THV, **_):  # noqa: N803
        return FlashAttention.apply(q_THK, k_THK, v_THV)

    def experts(self, *, input_RI, weight_EOI, offsets_E):  # noqa: N803
        return input_RI @ weight_EOI[0].T

    monkeypatch.setattr(FlexInnerAttention, "forward", attention)
    monkeypatch.setattr(VarlenInnerAttention, "forward", attention)
    monkeypatch.setattr(GroupedLinear, "_grouped_mm", experts)
    monkeypatch.setattr(torch.nn.functional, "rms_norm", FusedNorm.apply)


def really_saved(model, context, policy):
    """Return the bfloat16 elements per token that a forward pass of the last block leaves allocated."""
    with torch.device("meta"):
        layer = model.config.model.layers[-1].build().bfloat16()
    layer._parallelize(context)
    layer.to_empty(device="cpu")
    for tensor in (*layer.parameters(), *layer.buffers()):
        tensor.detach().zero_()
    if policy is not None:
        policy.apply(torch.nn.ModuleDict({"layers": torch.nn.ModuleList([layer])}))
    rows = TOKENS // context.tp if context.sp_enabled else TOKENS
    x = torch.zeros(rows, model.config.model.dim, dtype=torch.bfloat16, requires_grad=True)
    with Allocations() as allocations:
        output = layer(x, None, torch.arange(TOKENS))  # it is as large as the input, and counts in its place
    assert output.shape == x.shape
    return allocations.alive() / 2 / TOKENS


@pytest.mark.usefixtures("gpu_kernels")
@pytest.mark.parametrize(
    "options",
    [
        ["llama3_debug"],
        ["llama3_debug", TP],
        ["llama3_debug", TP, "parallelism.enable_sequence_parallel=false"],
        ["qwen3_debug"],
        ["deepseek_v3_debug", "parallelism.expert_parallel_degree=1"],
        ["deepseek_v3_debug", TP, EP],
        ["gpt_oss_debug", EP],
    ],
    ids=" ".join,
)
def test_estimate_is_near_the_memory_that_a_block_saves(options):
    config = load(*options, "monarch.procs_per_host=2")
    config.model.layers = config.model.layers[:2]
    model, sharded, ratios = installed.meta_model(config), config.parallelism.enable_sequence_parallel, {}
    with model.on_rank(0) as part, (context := model._context()).activate_spmd():
        layer = part.modules[0].layers["1"]
        for name, policy in POLICIES.items():
            estimate = all_elements(layer, sequence_parallel=sharded, fused=False)
            if policy is not None:
                estimate = saved_elements(layer, policy, sequence_parallel=sharded)
            ratios[name] = estimate / really_saved(model, context, policy)
    assert ratios == pytest.approx(dict.fromkeys(POLICIES, 1.0), rel=0.1)


def items(config):
    return measure(config).worst.memory.items


def test_plan_counts_a_micro_batch_that_is_shorter_than_the_context():
    config = load("llama3_debug")
    config.training.num_tokens_per_microbatch_per_dp_rank, config.training.num_tokens_per_train_step = 48, 6 * 48
    found = layout(config, measure(config))
    assert (found.tokens, found.seq_len, found.passes) == (6 * 48, 48, 3)


def test_deferred_reduction_holds_all_gradients():
    config = load("llama3_debug", "monarch.procs_per_host=1", "training.global_batch_size=4")
    before = items(config)
    config.parallelism.fsdp_defer_gradient_reduction = True
    assert items(config)["unreduced gradients"] == before["unreduced gradients"] + before["parameters"]


def test_bfloat16_moments_and_moving_averages_are_counted():
    config = load("llama3_debug")
    config.optim.optimizer.optimizers[0].moment_dtype = "bfloat16"
    config.optim.ema = EMA.Config(decays=[0.9, 0.99])
    found = items(config)
    assert found["optimizer states"] == 3 * found["parameters"]


def test_measuring_leaves_no_state_in_torchtitan():
    counts = dict(AuxLoss._group_counts)
    config = load(
        "deepseek_v3_debug",
        "torchtitan.module=torchtitan_recipes.tests.models.deepseek_v3",
        "monarch.procs_per_host=2",
        EP,
    )
    assert any(isinstance(module, AuxLoss) for module in measure(config).model.modules())
    assert AuxLoss._group_counts == counts and spmd_sparse_mesh() is None


def test_attention_that_is_not_counted_gets_a_note(tmp_path):
    file = tmp_path / "model.toml"
    file.write_text('[torchtitan]\nmodule = "torchtitan_recipes.tests.models.deepseek_v4"\n')
    notes = measure(load(file, "torchtitan.config=deepseek_v4_debugmodel")).notes
    assert notes == ["The estimate omits the custom, linear or sparse attention of 4 blocks."]
