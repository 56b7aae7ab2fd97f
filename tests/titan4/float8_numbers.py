"""FP8 results and estimates of the installed TorchTitan, 0.3 or 0.4: ``python -m tests.titan4.float8_numbers FILE``."""

import contextlib
import dataclasses
import importlib
import itertools
import sys
from unittest import mock

import torch

from monarch_titan import titan
from monarch_titan.config.loader import load
from monarch_titan.estimate.job import measure
from monarch_titan.titan import installed

LINEAR = "torchtitan.converters.float8_linear"
MODES = {
    "emulated": ["float8=emulated"],
    "rowwise": ["float8=on"],
    "rowwise_with_gw_hp": ["float8=on", f"{LINEAR}.recipe_name=rowwise_with_gw_hp"],
}
FILTERS = ["lm_head,router.gate", "moe", "feed_forward", "attention.wkv_b,layers.2.moe.shared_experts.w2", "w1,w3"]
LAYOUTS = {
    "deepseek_v3_debug_float8": ["parallelism.tensor_parallel_degree=2", "activation_checkpoint.mode=full"],
    "gpt_oss_debug": ["parallelism.expert_parallel_degree=2", "activation_checkpoint.mode=none", "compile.enable=true"],
    "llama3_debug": [
        *("parallelism.pipeline_parallel_degree=2", "parallelism.tensor_parallel_degree=2"),
        *("training.local_batch_size=4", "activation_checkpoint.mode=none"),
    ],
}
ROWS = torch.tensor([16, 32, 16, 16, 48, 16, 16, 16])
"""Per expert."""
CAPABILITY = {
    "v3": "torchtitan.components.quantization.float8.has_cuda_capability",
    "v4": "monarch_titan.titan.v4.float8.quantization.has_cuda_capability",
}
"""The function with which the converters ask for a GPU."""


def scaled_mm(a, b, *, scale_a, scale_b, out_dtype, **_):
    assert a.itemsize == b.itemsize == 1 and a.stride(1) == b.stride(0) == 1 and b.shape[0] % 16 == b.shape[1] % 16 == 0
    return (a.float() @ b.float() * scale_a * scale_b).to(out_dtype)


def scaled_grouped_mm(a, b, scale_a, scale_b, offs, *, out_dtype, **_):
    """Rows that belong to no group are NaN, because the kernel does not write them."""
    assert a.itemsize == b.itemsize == 1 and a.stride(-1) == b.stride(-2) == 1 and not (offs % 16).any()
    a, b, groups = a.float(), b.float(), [slice(*ends) for ends in itertools.pairwise([0, *offs.tolist()])]
    if b.ndim == 2:
        scales = scale_a.view(len(groups), -1, 1) * scale_b.view(len(groups), 1, -1)
        return (torch.stack([a[:, group] @ b[group] for group in groups]) * scales).to(out_dtype)
    result = torch.full((len(a), b.shape[-1]), torch.nan)
    for index, group in enumerate(groups):
        result[group] = a[group] @ b[index] * scale_a[group, None] * scale_b[index]
    return result.to(out_dtype)


@contextlib.contextmanager
def gpu_kernels():
    """Replace only the kernels under torchao's GPU code, by torchao's reference functions where it has some."""
    from torchao.float8 import ScalingGranularity
    from torchao.float8.float8_utils import tensor_to_scale, to_fp8_saturated
    from torchao.prototype.moe_training import fp8_grouped_mm, utils

    def cast(dim):
        def kernel(x, output_dtype, **options):
            axiswise = ScalingGranularity.AXISWISE
            scale = tensor_to_scale(x, output_dtype, scaling_granularity=axiswise, axiswise_dim=dim, **options)
            return to_fp8_saturated(x.float() * scale, output_dtype), scale

        return kernel

    def transposed(x, output_dtype, **options):
        return utils.torch_to_3d_rowwise_float8_transpose_rhs(x, output_dtype, **options)

    def per_group(a, b, *rest, **options):
        return sum((utils.torch_to_float8_per_group_colwise(x.T.contiguous().T, *rest, **options) for x in (a, b)), ())

    with (
        mock.patch.multiple(torch, _scaled_mm=scaled_mm, _scaled_grouped_mm=scaled_grouped_mm),
        mock.patch.multiple(
            fp8_grouped_mm,
            triton_fp8_rowwise_2d_scale_and_cast=cast(-1),
            triton_fp8_colwise_3d_scale_and_cast=cast(-2),
            triton_fp8_rowwise_3d_transpose_rhs=transposed,
            triton_fp8_per_group_colwise_scales_dual=per_group,
        ),
    ):
        yield


def converted(*options, recipe="deepseek_v3_debug_float8"):
    """Return the configuration of a model that was converted as on an H100."""
    config = load(recipe, *options)
    folder = {"v3": "v3", "v4": "v4.float8"}[titan.version()]
    ours = importlib.import_module(f"monarch_titan.titan.{folder}.quantization")
    with mock.patch(CAPABILITY[titan.version()], return_value=True):
        ours.convert_model(config)
    return installed.titan_options(config).model


def float8_layers(model):
    from torchtitan.models.common.linear import Linear

    return {fqn for fqn, layer, *_ in model.traverse(Linear.Config) if "Float8" in type(layer).__qualname__}


def values(seed, *shape):
    return torch.randint(-9999, 9999, shape, generator=torch.Generator().manual_seed(seed)) / 8192


def swiglu(module, forward):
    """Return the output and all gradients of a feed-forward layer or of experts, with the same weights everywhere."""

    def matrices(pick):
        named = {name.split(".")[0].split("_")[0]: pick(each) for name, each in module.named_parameters()}
        if "w13" in named:
            named["w1"], named["w3"] = named.pop("w13").unbind(-3)
        return dict(sorted(named.items()))

    for seed, weight in enumerate(matrices(torch.detach).values(), 1):
        weight.copy_(values(seed, *weight.shape) / (7 * seed))
    x = values(0, int(ROWS.sum()), 256).requires_grad_()
    output = forward(x).float()
    output.backward(values(4, *output.shape))
    return {"output": output.detach(), "input": x.grad, **matrices(lambda each: each.grad)}


def dense(model):
    module = model.layers[0].feed_forward.build()
    return swiglu(module, module)


def experts(model):
    if titan.version() == "v3":
        module = model.layers[1].moe.routed_experts.inner_experts.build()
        return swiglu(module, lambda x: module(x, ROWS))
    module, ends = model.layers[1].feed_forward.routed_experts.build(), ROWS.cumsum(0).int()
    return swiglu(module, lambda x: module.w2(module.activation_fn(module.w13(x.bfloat16(), ends)), ends))


def estimate(recipe):
    job = measure(load(recipe, "monarch.procs_per_host=4", *LAYOUTS[recipe]))
    ranks = [group.memory.items | group.coordinates | {"buffers": None} for group in job.groups]
    activations = [rank.pop("activations") for rank in ranks]
    return (job.layout, job.parameters, job.active, dataclasses.asdict(titan.costs(job.model)), ranks), activations


if __name__ == "__main__":
    titan.install_cpu_device()
    with gpu_kernels():
        results = {mode: dense(converted(*options)) for mode, options in MODES.items()}
        results["experts"] = experts(converted("float8=on"))
    results |= {names: float8_layers(converted(f"{LINEAR}.filter_fqns=[{names}]")) for names in FILTERS}
    torch.save(results | {recipe: estimate(recipe) for recipe in LAYOUTS}, sys.argv[1])
