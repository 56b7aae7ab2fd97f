"""Plain torch in the place of the GPU kernels of FP8 layers and experts."""

import contextlib
import itertools
from unittest import mock

import torch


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


def casts():
    """Return torchao's reference function for each of its Triton kernels that cast experts, by the kernel's name."""
    from torchao.float8 import ScalingGranularity
    from torchao.float8.float8_utils import tensor_to_scale, to_fp8_saturated
    from torchao.prototype.moe_training import utils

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

    return {
        "triton_fp8_rowwise_2d_scale_and_cast": cast(-1),
        "triton_fp8_colwise_3d_scale_and_cast": cast(-2),
        "triton_fp8_rowwise_3d_transpose_rhs": transposed,
        "triton_fp8_per_group_colwise_scales_dual": per_group,
    }


@contextlib.contextmanager
def gpu_kernels():
    """Let torchao's code for GPUs run on the CPU."""
    with (
        mock.patch.multiple(torch, _scaled_mm=scaled_mm, _scaled_grouped_mm=scaled_grouped_mm),
        mock.patch.multiple("torchao.prototype.moe_training.fp8_grouped_mm", **casts()),
    ):
        yield
