"""FP8 results and estimates of the installed TorchTitan, 0.3 or 0.4.

python -m tests.support.comparisons.float8_numbers FILE
"""

import dataclasses
import importlib
import sys
from unittest import mock

import torch

from monarch_titan.config.loader import load
from monarch_titan.estimate.job_fit import measure
from monarch_titan.titan import installed
from monarch_titan.titan.compat import install_cpu_device
from monarch_titan.titan.model.model_size import costs
from tests.simulators.float8_kernels import gpu_kernels, scaled_grouped_mm  # noqa: F401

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


def converted(*options, recipe="deepseek_v3_debug_float8"):
    """Return the configuration of a model that was converted as on an H100."""
    config = load(recipe, *options)
    folder = {"v3": "v3", "v4": "v4.float8"}[installed.version()]
    ours = importlib.import_module(f"monarch_titan.titan.{folder}.quantization")
    with mock.patch(CAPABILITY[installed.version()], return_value=True):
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
    if installed.version() == "v3":
        module = model.layers[1].moe.routed_experts.inner_experts.build()
        return swiglu(module, lambda x: module(x, ROWS))
    module, ends = model.layers[1].feed_forward.routed_experts.build(), ROWS.cumsum(0).int()
    return swiglu(module, lambda x: module.w2(module.activation_fn(module.w13(x.bfloat16(), ends)), ends))


def estimate(recipe):
    job = measure(load(recipe, "monarch.procs_per_host=4", *LAYOUTS[recipe]))
    ranks = [group.memory.items | group.coordinates | {"buffers": None} for group in job.groups]
    activations = [rank.pop("activations") for rank in ranks]
    return (job.layout, job.parameters, job.active, dataclasses.asdict(costs(job.model)), ranks), activations


if __name__ == "__main__":
    install_cpu_device()
    with gpu_kernels():
        results = {mode: dense(converted(*options)) for mode, options in MODES.items()}
        results["experts"] = experts(converted("float8=on"))
    results |= {names: float8_layers(converted(f"{LINEAR}.filter_fqns=[{names}]")) for names in FILTERS}
    torch.save(results | {recipe: estimate(recipe) for recipe in LAYOUTS}, sys.argv[1])
