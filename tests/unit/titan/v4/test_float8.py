"""FP8 layers and communication on TorchTitan 0.4, and a comparison of layers and estimates with 0.3."""

import functools
import importlib.machinery
import importlib.util
import subprocess
import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torchtitan.config.transform import AsyncTensorParallelTransform
from torchtitan.distributed import local_compile
from torchtitan.distributed.activation_remat import DefaultActivationRematConfig

from monarch_titan import upstream
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.float8 import fsdp
from monarch_titan.options.sections import Float8Comm
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.v4 import compat
from monarch_titan.titan.v4.float8 import quantization
from monarch_titan.titan.v4.float8.float8_layers import REGION
from monarch_titan.titan.v4.float8_dispatch import float8_dispatch
from monarch_titan.titan.v4.from_v3.migration import names_in_0_3
from monarch_titan.titan.v4.models import regions_of
from tests.support import ROOT, python_with
from tests.support.comparisons import float8_numbers as numbers
from tests.support.comparisons.float8_numbers import LINEAR, converted, float8_layers, gpu_kernels, values

pytestmark = pytest.mark.slow

RECIPE = "deepseek_v3_debug_float8"
EMULATED_EXPERTS = "torchtitan.converters.float8_grouped_experts.emulate=true"


@pytest.fixture(scope="module")
def on_0_3(tmp_path_factory):
    python = python_with(3)
    file = tmp_path_factory.mktemp("float8") / "numbers.pt"
    subprocess.run([python, "-m", numbers.__name__, file], check=True, timeout=600, cwd=ROOT)
    return torch.load(file)


def errors(found, expected):
    return {name: float((found[name] - each).norm() / each.norm()) for name, each in expected.items()}


def assert_same_results(found, expected):
    differences = errors(found, expected)
    assert differences.pop("input") < 5e-3  # one product with w13 is rounded to bfloat16, instead of two
    assert all(difference < 1e-3 for difference in differences.values()), differences


# Compared with 0.3 ---------------------------------------------------------------------------------------------------


@pytest.mark.not_in_ci
@pytest.mark.parametrize("mode", numbers.MODES)
def test_linear_layers_compute_as_on_0_3(on_0_3, mode):
    with gpu_kernels():
        assert_same_results(numbers.dense(converted(*numbers.MODES[mode])), on_0_3[mode])
    assert min(errors(numbers.dense(converted("float8=off")), on_0_3[mode]).values()) > 0.02


@pytest.mark.not_in_ci
def test_experts_and_their_emulation_compute_as_on_0_3(on_0_3):
    with gpu_kernels():
        assert_same_results(numbers.experts(converted("float8=on")), on_0_3["experts"])
    assert_same_results(numbers.experts(converted(EMULATED_EXPERTS)), on_0_3["experts"])
    assert min(errors(numbers.experts(converted()), on_0_3["experts"]).values()) > 0.02


@pytest.mark.not_in_ci
@pytest.mark.parametrize("names", numbers.FILTERS)
def test_filters_select_the_layers_of_0_3(on_0_3, names):
    layers = float8_layers(converted(f"{LINEAR}.filter_fqns=[{names}]"))
    assert {old.removesuffix(".weight") for fqn in layers for old in names_in_0_3(f"{fqn}.weight")} == on_0_3[names]


# The GPU path --------------------------------------------------------------------------------------------------------


def routed(model):
    """Return the output and gradients of experts with odd numbers of tokens. The last experts get none."""
    module = model.layers[1].feed_forward.routed_experts.build()
    for seed, parameter in enumerate(module.parameters()):
        parameter.detach().copy_(values(seed, *parameter.shape) / 16)
    x = values(8, 37, module.w13.in_features).requires_grad_()
    scores, chosen = values(9, 37, 6).topk(module.token_dispatcher.top_k)
    is_chosen = nn.functional.one_hot(chosen, module.w13.group_size).any(1)
    output = module(x, scores, chosen, is_chosen if moved_names.since(5) else is_chosen.sum(0))
    output.backward(x.detach())
    return {"output": output.detach(), "input": x.grad} | {name: each.grad for name, each in module.named_parameters()}


@pytest.mark.parametrize("recipe", [RECIPE, "gpt_oss_debug"])
def test_padding_of_token_groups_changes_no_result(recipe):
    kernels = pytest.importorskip("torchao.prototype.moe_training.ep.kernels", reason="torchao pads with Triton")
    models = [converted(EMULATED_EXPERTS.replace("true", value), recipe=recipe) for value in ("false", "true")]
    for experts in (model.layers[1].feed_forward.routed_experts for model in models):
        experts.w13.out_features = experts.w2.in_features = 48
    with gpu_kernels(), mock.patch.object(kernels, "fill_indices_wrapper", kernels.fill_indices_cpu):
        assert all(error < 1e-3 for error in errors(*map(routed, models)).values())


def test_triton_kernels_of_torchao_compile_and_are_not_tuned_for_each_number_of_tokens(monkeypatch, tmp_path):
    """torchao defines them only if it finds a GPU. This loads second copies of their modules."""
    triton = pytest.importorskip("triton", minversion="3.9")
    from torchao.prototype.moe_training import kernels

    def loaded(name, finders):
        spec = next(filter(None, (each.find_spec(f"{kernels.__name__}.{name}", kernels.__path__) for each in finders)))
        spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
        return module

    def compile_for_mi300(tuner, *arguments, **named):
        kernel = tuner.fn
        given = dict(zip(kernel.arg_names, arguments, strict=False)) | named | tuner.configs[0].kwargs
        constants = {each.name: given[each.name] for each in kernel.params if each.is_constexpr}
        kind = triton.runtime.jit.mangle_type
        types = {name: "constexpr" if name in constants else kind(given[name]) for name in kernel.arg_names}
        target = triton.backends.compiler.GPUTarget("hip", "gfx942", 64)
        compiled.append(triton.compile(triton.compiler.ASTSource(kernel, types, constants), target=target))

    compiled = []
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(triton.runtime.Autotuner, "run", compile_for_mi300)
    monkeypatch.setattr("torch.utils._triton.has_triton", lambda: True)
    monkeypatch.setattr("torch.library.custom_op", lambda *_, **__: lambda function: mock.Mock(side_effect=function))
    with pytest.raises(ValueError, match="num_elements"):  # else upstream.TorchaoKernels is no longer needed
        loaded("float8_rowwise", [importlib.machinery.PathFinder])
    rowwise = loaded("float8_rowwise", sys.meta_path)
    rowwise.atomic_kernel_configs_2D[0].kwargs.update(BLOCK_SIZE_N=16, BLOCK_SIZE_K=16)  # compiles faster
    rowwise.triton_fp8_rowwise_3d_transpose_rhs(torch.zeros(2, 16, 16).bfloat16().mT, torch.float8_e4m3fnuz, True)
    assert len(compiled) == 2
    monkeypatch.setattr(kernels, "jagged_float8_scales", loaded("jagged_float8_scales", sys.meta_path))
    kernel = kernels.jagged_float8_scales._triton_fp8_per_group_colwise_scales_dual_kernel
    assert "K" in kernel.keys
    upstream.float8_grouped_mm()
    assert set(kernel.keys) <= set(kernel.arg_names) - {"K"}


def test_float8_dispatch_keeps_the_padding():
    padded = converted("float8=on").layers[1].feed_forward.routed_experts.token_dispatcher
    dispatcher = float8_dispatch(padded, element="int8").build()
    assert (dispatcher.pad_multiple, dispatcher.element) == (16, "int8")


def apply_local_compile(regions):
    if moved_names.since(5):
        local_compile.LocalCompileConfig(regions=regions).apply()
    else:
        local_compile.apply_local_compile(regions)


def test_compiled_layers_compute_the_same_under_remat(request):
    assert REGION not in regions_of(converted("float8=on"))
    model = converted("float8=on", "compile.enable=true")
    assert REGION in regions_of(model)
    module = model.layers[0].feed_forward.build()
    DefaultActivationRematConfig().apply(nn.ModuleDict({"layers": nn.ModuleList([module])}))
    request.addfinalizer(lambda: apply_local_compile([]))
    traced = functools.partial(torch.compile, backend="aot_eager")
    with gpu_kernels():
        eager = numbers.dense(model)
        with mock.patch("torch.compile", lambda function, options=None, **rest: traced(function, **rest)):
            apply_local_compile([REGION])
        assert_same_results(numbers.swiglu(module, module), eager)


# The tables ----------------------------------------------------------------------------------------------------------


def test_a_second_conversion_changes_nothing():
    config = load(RECIPE, EMULATED_EXPERTS)
    quantization.convert_model(config)
    experts, kind = (layer := config.model.layers[1]).feed_forward.routed_experts.w2, type(layer.attention.wo)
    quantization.check_convertible(config)
    quantization.convert_model(config)
    assert layer.feed_forward.routed_experts.w2 is experts and type(layer.attention.wo) is kind


def test_mxfp8_gets_the_names_of_0_4():
    config = load(RECIPE, "float8=off", "torchtitan.converters.mxfp8_linear.fqns=[layers.1.moe.shared_experts]")
    (converter,) = quantization.enabled_converters(config)
    assert type(converter).__module__.startswith("torchtitan.")
    assert converter.fqns == [f"layers.1.feed_forward.shared_experts.{name}" for name in ("w13", "w2")]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["float8=linear"], "float8_linear needs NVIDIA SM89 or later, AMD gfx942"),
        ([EMULATED_EXPERTS.replace("true", "false")], "float8_grouped_experts needs NVIDIA SM90"),
        ([f"{LINEAR}.recipe_name=tensorwise"], "rowwise_with_gw_hp"),
        (["float8=on", "torchtitan.moe_comm_backend=deepep"], "DeepEPTokenDispatcher, which cannot pad"),
        (["torchtitan.converters.nvfp4_linear.fqns=[moe]"], "must exclude layers.1.feed_forward.router.gate"),
        (["debug.spmd_typechecking=true"], "float8_linear, which has no SPMD types"),
    ],
)
@mock.patch("torch.cuda.is_available", lambda: False)
def test_refusals(options, message):
    with pytest.raises(ConfigError, match=message):
        config = load(RECIPE, *options)
        installed.rules().check_training(config)
        installed.rules().check_converters_here(config)


def test_asynchronous_tensor_parallelism_is_refused():
    config = load(RECIPE)
    AsyncTensorParallelTransform(enable_sequence_parallel=True, disable_inplace_wgrad_accum=True).transform(
        config.model
    )
    with pytest.raises(ConfigError, match=r"filter_fqns must exclude .*asynchronous tensor parallelism"):
        installed.rules().check_training(config)


# Communication -------------------------------------------------------------------------------------------------------


def test_skipped_gradients_stay_exact_in_a_group_of_mixed_gradient_dtypes():
    """FSDP sends the second layer's gradient last. The other rank is a fake that sends zeros."""

    def gradients(skip):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(*sizes, bias=False) for sizes in ((64, 64), (64, 32), (32, 8))))
        model[1].weight.grad_dtype = torch.bfloat16
        policy = MixedPrecisionPolicy(reduce_dtype=torch.float32)
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)), mp_policy=policy)
        fsdp.install(model, Float8Comm(reduce_scatter=True, min_numel=1, skip=skip), lambda name: [f"old {name}"])
        whole = []
        model[2].register_forward_hook(lambda layer, *_: layer.weight.register_hook(whole.append) and None)
        model(values(0, 4, 64)).square().sum().backward()
        return 2 * model[2].weight.grad.to_local(), whole[0][:4]

    with (
        compat.fake_world(0, 2),
        mock.patch.object(dist, "all_to_all_single", lambda wire, sent, group: wire.zero_()[0].copy_(sent[0])),
    ):
        assert torch.equal(*gradients(["old 2.weight"]))
        assert not torch.equal(*gradients([]))
