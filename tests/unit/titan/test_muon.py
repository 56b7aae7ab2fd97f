"""Checks, estimates and update of ``torchtitan.optimizer = "muon"``."""

from __future__ import annotations

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchtitan.distributed.flex_shard import dist_muon

from monarch_titan.config.checks import check
from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.model.model_size import costs
from monarch_titan.titan.stepping import muon
from tests.bench import loss_muon
from tests.support.titan import optim

MUON = "torchtitan.optimizer=muon"
GROUPS = "optimizer.param_groups=[{{pattern:'{}',optimizer_name:AdamW,optimizer_kwargs:{{lr:0.1}}}},{}]"
REST = "{pattern:'.*',optimizer_name:AdamW,optimizer_kwargs:{lr:0.01}}"


@pytest.fixture
def loaded(tmp_path):
    (file := tmp_path / "a.toml").write_text('[torchtitan]\nmodule = "llama3"\nflavor = "debugmodel"\n[monarch]\n')
    return lambda *options: load(file, "hf_assets_path=byte_tokenizer", "dataloader.dataset=local_text", *options)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["parallelism.tensor_parallel_degree=2"], "parallelism.tensor_parallel_degree must be 1 with torchtitan.opt"),
        (
            ["training.enable_cpu_offload=true"],
            f"{moved_names.path('training.enable_cpu_offload')} must be false with torchtitan.optimizer",
        ),
        ([GROUPS.format("attention", REST)], "one optimizer's pattern must match all matrices"),
        (
            ["torchtitan.module=deepseek_v3", "parallelism.expert_parallel_degree=2", "monarch.procs_per_host=16"],
            "parallelism.data_parallel_shard_degree must shard layers.1.* over at most its 8 experts",
        ),
    ],
)
def test_layout_that_muon_cannot_run_is_refused_by_name(loaded, options, said):
    check(loaded(*options), files=False)
    with pytest.raises(ConfigError, match=said):
        check(loaded(MUON, *options), files=False)


def test_adapters_of_lora_are_not_given_to_muon():
    model = torch.nn.ModuleDict({"layers": torch.nn.ModuleList([torch.nn.Linear(4, 4).requires_grad_(False)])})
    model.layers[0].lora_a = torch.nn.Linear(4, 2)
    with pytest.raises(ConfigError, match="a matrix to train, other than LoRA's"):
        muon.divide([model], [])


@pytest.mark.until(3, "later releases store gate and up as a stack of two matrices")
def test_fused_gate_that_muon_would_slice_is_refused(loaded):
    fused = "override.imports=[torchtitan.overrides.fused_swiglu.fused_swiglu]"
    for healthy in (MUON, fused):
        installed.rules().check_training(loaded(healthy))
    with pytest.raises(ConfigError, match=r"override\.imports must not have fused_swiglu with Muon"):
        installed.rules().check_training(loaded(MUON, fused))


def test_option_is_all_that_changes_in_the_runs_file(loaded):
    assert to_toml(loaded(MUON)) == to_toml(loaded()).replace('optimizer = "adamw"', 'optimizer = "muon"')


def test_estimates_count_one_state_for_each_matrix_and_its_products(loaded):
    model = installed.meta_model(config := loaded(MUON)).whole
    named = list(model.named_parameters())
    matrices = sum(each.numel() for name, each in named if name.startswith("layers.") and "norm" not in name)
    assert (
        installed.model_size().optimizer_bytes(loaded(), named) - installed.model_size().optimizer_bytes(config, named)
        == 4 * matrices
    )
    per_matrix = lambda short, long: 5 * (4 * short * short * long + 2 * short**3)  # noqa: E731
    assert costs(model).muon == pytest.approx(6 * (4 * per_matrix(256, 768) + per_matrix(256, 256)))


@pytest.fixture
def mesh(one_rank):
    return init_device_mesh("cpu", (1,), mesh_dim_names=("dp_shard",))


@pytest.mark.parametrize("shape", [(3, 8, 24), (3, 2, 24, 8)])
def test_float32_orthogonalizes_each_expert_apart(shape):
    experts = torch.randn(shape).bfloat16()
    experts[0] = 0  # it got no token
    ours = muon.orthogonal_in_float32(experts, ns_coefficients=loss_muon.COEFFICIENTS, ns_steps=5, eps=1e-7)
    apart = torch.stack([loss_muon.orthogonal(each.float()) for each in experts.flatten(0, -3)])
    torch.testing.assert_close(ours, apart.view(shape), atol=1e-4, rtol=0)


@pytest.mark.parametrize("native", [False, True])
def test_update_has_the_configured_rate_and_equals_that_of_the_loss_bench(loaded, mesh, monkeypatch, native):
    monkeypatch.setattr(dist_muon, "_zeropower_via_newtonschulz", dist_muon._zeropower_via_newtonschulz)  # to restore
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"amx_bf16": native})
    torch.manual_seed(0)
    model = torch.nn.Module()
    model.layers = torch.nn.ModuleList([torch.nn.Linear(16, 48)])
    model.forward = model.layers[0].forward
    plain = torch.nn.Parameter(before := model.layers[0].weight.detach().clone())
    before, sharded = before.clone(), fully_shard(model, mesh=mesh)
    installed.trainer().prepare(config := loaded(MUON, GROUPS.format("weight", REST)))
    container = optim(config).optimizer
    ours = container.build(model_parts=[sharded])
    assert [type(each).__name__ for each in ours.optimizers] == ["DistMuon", "AdamW"]
    theirs = loss_muon.Muon([[plain]], momentum=muon.ARGUMENTS["momentum"], weight_decay=0.01, lr=0.1)
    weight = sharded.layers[0].weight
    for _ in range(3):
        plain.grad, weight.grad = torch.randn(48, 16), torch.empty_like(weight)
        weight.grad.to_local().copy_(plain.grad)
        ours.step()
        theirs.step()
    error = (weight.to_local() - plain).norm() / (plain - before).norm()
    assert error < 0.005 if not native else 0.005 < error < 0.03


def test_query_key_and_value_are_three_matrices(loaded, mesh):
    installed.trainer().prepare(config := loaded(MUON, GROUPS.format("weight", REST)))
    model, fused = torch.nn.Module(), installed.titan_options(config).model.layers[0].attention.qkv_linear
    model.layers, model.forward = torch.nn.ModuleList([fused.build()]), None
    weight = fully_shard(model, mesh=mesh).layers[0].wqkv.weight
    weight.detach().zero_()
    container = optim(config).optimizer
    optimizers, weight.grad = container.build(model_parts=[model]), torch.zeros_like(weight)
    weight.grad.to_local().normal_(generator=torch.Generator().manual_seed(0))
    optimizers.step()
    rows = (fused.n_kv_heads, -1, fused.head_dim, weight.size(-1))
    update, gradient = (each.to_local().view(rows)[:, -1].flatten(0, 1) for each in (weight, weight.grad))  # the values
    (plain := torch.nn.Parameter(torch.zeros_like(update))).grad = gradient
    loss_muon.Muon([[plain]], momentum=0.9, weight_decay=0, lr=0.1).step()
    assert (update - plain).norm() < 0.05 * plain.norm()
