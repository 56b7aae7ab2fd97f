"""What the CDNA instructions without side effects compute, on arrays of unsigned bits."""

from __future__ import annotations

import operator
from collections.abc import Callable

import numpy as np

U32, U64, I32, F32 = np.uint32, np.uint64, np.int32, np.float32

Function = Callable[..., np.ndarray]


def on(dtype: type, function: Function) -> Function:
    """Make a function of 32-bit values of a type into one of their bits."""
    return lambda *bits: function(*(value.view(dtype) for value in bits)).astype(dtype).view(U32)


def field(value: np.ndarray, first: np.ndarray | int, count: np.ndarray | int) -> np.ndarray:
    """Extract bits, and extend their sign if the value's type is signed."""
    return value << 32 - first - count >> 32 - count


def permute(high: np.ndarray, low: np.ndarray, selectors: np.ndarray) -> np.ndarray:
    """Pick four bytes: 0 to 7 are those of the inputs, 8 to 11 the signs of their halves, 12 is 0x00, more is 0xff."""
    both, result = high.astype(U64) << 32 | low, U64(0)
    for shift in range(0, 32, 8):
        selector = selectors >> shift & 0xFF
        choices = [both >> 8 * selector & 0xFF, (both >> 16 * (selector & 3) + 15 & 1) * 0xFF, U64(0)]
        result = result | np.select([selector < 8, selector < 12, selector == 12], choices, 0xFF) << shift
    return result.astype(U32)


def truth_table(table: int, *inputs: np.ndarray) -> np.ndarray:
    """Apply a function of three bits, given by its eight results, to every bit position."""
    a, b, c = ((~value, value) for value in inputs)
    rows = (a[row >> 2] & b[row >> 1 & 1] & c[row & 1] for row in range(8) if table >> row & 1)
    return sum(rows, U32(0))  # no two rows share a bit


def fused(a: np.ndarray, b: np.ndarray, c: np.ndarray) -> np.ndarray:
    """Approximate a fused multiply-add. The kernels have it only in the steps of a division, which are not used."""
    return a.astype(np.float64) * b + c


def multiply_high(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    return (a.astype(U64) * b >> 32).astype(U32)


def reverse_bits(value: np.ndarray) -> np.ndarray:
    return sum((value >> bit & 1) << 31 - bit for bit in range(32))


COMPARISONS = {name: getattr(operator, name) for name in ("eq", "ne", "lt", "le", "gt", "ge")} | {"lg": operator.ne}

LOGIC = {
    "and": operator.and_,
    "or": operator.or_,
    "xor": operator.xor,
    "andn2": lambda a, b: a & ~b,
    "orn2": lambda a, b: a | ~b,
    "lshl": lambda a, b: a << b % (8 * a.itemsize),
    "lshr": lambda a, b: a >> b % (8 * a.itemsize),
}
"""Scalar instructions of 32 or 64 bits that set SCC to whether their result is not zero."""

SCALAR = {
    "s_mov_b32": lambda a: a,
    "s_movk_i32": on(I32, lambda a: field(a, 0, 16)),
    "s_mulk_i32": on(I32, lambda a, b: field(a, 0, 16) * b),
    "s_brev_b32": reverse_bits,
    "s_mul_i32": operator.mul,
    "s_mul_hi_u32": multiply_high,
}
"""Scalar instructions that leave SCC alone."""

VECTOR = {
    "v_mov_b32": lambda a: a,
    "v_not_b32": operator.invert,
    "v_and_b32": operator.and_,
    "v_or_b32": operator.or_,
    "v_xor_b32": operator.xor,
    "v_or3_b32": lambda a, b, c: a | b | c,
    "v_and_or_b32": lambda a, b, c: a & b | c,
    "v_lshlrev_b32": lambda shift, a: a << shift % 32,
    "v_lshrrev_b32": lambda shift, a: a >> shift % 32,
    "v_ashrrev_i32": on(I32, lambda shift, a: a >> shift % 32),
    "v_lshl_or_b32": lambda a, shift, c: a << shift % 32 | c,
    "v_lshl_add_u32": lambda a, shift, c: (a << shift % 32) + c,
    "v_add_lshl_u32": lambda a, b, shift: a + b << shift % 32,
    "v_alignbit_b32": lambda high, low, shift: ((high.astype(U64) << 32 | low) >> shift % 32).astype(U32),
    "v_bfe_u32": field,
    "v_bfe_i32": on(I32, field),
    "v_perm_b32": permute,
    "v_add_u32": operator.add,
    "v_add3_u32": lambda a, b, c: a + b + c,
    "v_sub_u32": operator.sub,
    "v_subrev_u32": lambda a, b: b - a,
    "v_mul_lo_u32": operator.mul,
    "v_mul_hi_u32": multiply_high,
    "v_min_u32": np.minimum,
    "v_max_u32": np.maximum,
    "v_max3_u32": lambda a, b, c: np.maximum(np.maximum(a, b), c),
    "v_min_i32": on(I32, np.minimum),
    "v_max_i32": on(I32, np.maximum),
    "v_add_f32": on(F32, operator.add),
    "v_sub_f32": on(F32, operator.sub),
    "v_mul_f32": on(F32, operator.mul),
    "v_fma_f32": on(F32, fused),
    "v_fmac_f32": on(F32, fused),
    "v_rcp_f32": on(F32, np.reciprocal),
    "v_rcp_iflag_f32": on(F32, np.reciprocal),
    "v_div_fmas_f32": on(F32, fused),
    # The last step of a division gets both inputs again, and here returns their correctly rounded quotient.
    "v_div_fixup_f32": on(F32, lambda _, denominator, numerator: numerator / denominator),
    "v_cvt_f32_u32": lambda a: a.astype(F32).view(U32),
    "v_cvt_f32_i32": lambda a: a.view(I32).astype(F32).view(U32),
    "v_cvt_u32_f32": lambda a: np.nan_to_num(a.view(F32).astype(np.float64)).clip(0, 2**32 - 1).astype(U32),
}
"""Vector instructions from words to a word."""

WIDE = {
    "v_mov_b64": ((64,), lambda a: a),
    "v_lshlrev_b64": ((32, 64), lambda shift, a: a << shift % 64),
    "v_lshrrev_b64": ((32, 64), lambda shift, a: a >> shift % 64),
    "v_lshl_add_u64": ((64, 32, 64), lambda a, shift, c: (a << shift % 8) + c),
}
"""Vector instructions with a result of 64 bits, and the widths of their inputs."""
