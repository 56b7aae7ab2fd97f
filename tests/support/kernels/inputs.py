"""Inputs and comparisons for the kernel tests."""

from __future__ import annotations

import torch

from monarch_titan.float8.format import ELEMENTS, BlockFormat
from monarch_titan.gpu_check.float8_inputs import SPECIAL, special_blocks, spread

__all__ = ["FORMATS", "LENGTHS", "SPECIAL", "every_bf16", "same", "special_blocks", "spread"]

FORMATS = [BlockFormat(element=element) for element in ELEMENTS]

LENGTHS = [0, 1, 127, 128, 129, 4097]


def every_bf16() -> torch.Tensor:
    """Return all 65,536 bf16 values as fp32 in bit order, including NaN and Inf."""
    return torch.arange(-(2**15), 2**15).to(torch.int16).view(torch.bfloat16).float()


def same(actual: torch.Tensor, wanted: torch.Tensor) -> None:
    """Assert bitwise equality, treating all NaNs as equal."""
    assert (actual.shape, actual.dtype) == (wanted.shape, wanted.dtype)
    bits = {1: torch.uint8, 2: torch.int16, 4: torch.int32}[actual.itemsize]
    if torch.equal(actual.view(bits), wanted.view(bits)):
        return  # the usual case, and much cheaper than the comparison below
    torch.testing.assert_close(actual, wanted, rtol=0, atol=0, equal_nan=True)
    numbers = ~actual.isnan() if actual.is_floating_point() else slice(None)
    assert torch.equal(actual[numbers].view(torch.uint8), wanted[numbers].view(torch.uint8))  # the sign of zero too
