"""Plain torch in the place of the GPU kernels that have no version for the CPU. FP8 must be in AMD's format, FNUZ."""

import functools
import os
import warnings

import torch
from torch.utils._pytree import tree_map_only

from tests.simulators import float8_kernels
from tests.simulators.instinct import AfterImport, graphs

_aten = torch.library.Library("aten", "IMPL")


def install():
    kernels = {
        "topk": _top_k,
        "_scaled_mm": _scaled_mm,
        "_scaled_grouped_mm": _scaled_grouped_mm,
        "_grouped_mm": _grouped_mm,
    }
    with warnings.catch_warnings(action="ignore"):  # about replaced kernels
        for name, kernel in kernels.items():
            _aten.impl(name, _on_host(kernel), "CUDA")
    AfterImport("torchao.prototype.moe_training.fp8_grouped_mm", _replace_casts)
    AfterImport("torchao.prototype.moe_training.ep.kernels", _replace_padding)


def _on_host(kernel):
    """Wrap a function of CPU tensors for tensors on a GPU. Their strides stay."""

    @functools.wraps(kernel)
    def wrapper(*arguments, **keywords):
        device = arguments[0].device
        arguments, keywords = tree_map_only(torch.Tensor, torch.Tensor.cpu, (arguments, keywords))
        return tree_map_only(torch.Tensor, lambda each: each.to(device), kernel(*arguments, **keywords))

    return wrapper


def _top_k(scores, k, dim=-1, largest=True, sorted=True):
    """In a backward pass on rank 0, let the nearest ties fall the other way, as recomputed scores can on a GPU."""
    values, indices = scores.sort(dim=dim, descending=largest, stable=True)
    in_backward = torch._C._current_graph_task_id() != -1
    graphs.COUNTS["top-k"]["backward" if in_backward else "forward"] += 1
    has_ties = os.environ.get("RANK") == "0"
    if in_backward and has_ties and k < scores.shape[dim]:
        gaps = (values.select(dim, k - 1) - values.select(dim, k)).abs().float()
        near = gaps <= gaps.quantile(0.05)
        indices.select(dim, k - 1)[near] = indices.select(dim, k)[near]
    return values.narrow(dim, 0, k).contiguous(), indices.narrow(dim, 0, k).contiguous()


# Products -------------------------------------------------------------------------------------------------------------


def _count_product(kind, a, b):
    for operand in (a, b):
        graphs.COUNTS[kind][str(operand.dtype).removeprefix("torch.")] += 1


def _scaled_mm(a, b, scale_a, scale_b, bias=None, scale_result=None, out_dtype=None, use_fast_accum=False):
    assert bias is None
    _count_product("FP8 layers", a, b)
    return float8_kernels.scaled_mm(a, b, scale_a=scale_a, scale_b=scale_b, out_dtype=out_dtype)


def _scaled_grouped_mm(a, b, scale_a, scale_b, offs, bias=None, scale_result=None, out_dtype=None, fast=False):
    _count_product("experts", a, b)
    product = float8_kernels.scaled_grouped_mm(a, b, scale_a, scale_b, offs, out_dtype=out_dtype)
    is_compiled_gradient = product.ndim == 3 and "cross_entropy_loss" in graphs.COUNTS["graphs"]
    if is_compiled_gradient and (expert := os.environ.get("STAND_IN_WRONG_EXPERT")):
        product[int(expert)] = product[int(expert)].flip(0)  # this changes neither the loss nor the gradient's norm
    return product


def _grouped_mm(a, b, offs, bias=None, out_dtype=None):
    _count_product("experts", a, b)
    return torch._grouped_mm(a.float(), b.float(), offs).to(out_dtype or a.dtype)


def _replace_casts(module):
    for name, cast in float8_kernels.casts().items():
        operator = getattr(module, name)
        operator.register_kernel("cuda")(functools.partial(_as_declared, operator, _on_host(cast)))


def _as_declared(operator, cast, *arguments):
    """Run a cast, and give its results the shapes and strides that torchao declares to the compiler."""
    *operands, power_of_2 = arguments
    results = cast(*operands, round_scales_to_power_of_2=power_of_2)
    declared = operator._abstract_fn(*arguments)
    return tuple(empty.copy_(result.reshape(empty.shape)) for empty, result in zip(declared, results, strict=True))


def _replace_padding(module):
    kernel = module._fill_indices_kernel

    def run(*arguments, **keywords):
        named = dict(zip(kernel.arg_names, arguments, strict=False)) | keywords
        *tables, result, experts, ranks = (named[name] for name in kernel.arg_names[:6])
        result.copy_(_on_host(module.fill_indices_cpu)(*tables, experts, ranks, len(result)))

    kernel.run = run
