"""The reference against the definitions of the formats, one property a test."""

from __future__ import annotations

import math

import pytest
import torch

from monarch_titan.float8 import reference
from monarch_titan.float8.format import BLOCK, BlockFormat, SegmentLayout
from tests.support.kernels.inputs import FORMATS, LENGTHS, SPECIAL, every_bf16, same, special_blocks, spread

E4M3, INT8 = BlockFormat(element="e4m3"), BlockFormat(element="int8")
BITS = {"e4m3": (3, 7)}
"""Mantissa bits and exponent bias."""


def value_of(code: int) -> float:
    """Decode a byte according to the OCP specification."""
    mantissa_bits, bias = BITS["e4m3"]
    sign, exponent, mantissa = code >> 7, code >> mantissa_bits & (0x7F >> mantissa_bits), code % (1 << mantissa_bits)
    if code & 0x7F == 0x7F:
        return math.nan
    significand = mantissa / (1 << mantissa_bits) + (exponent > 0)
    return math.copysign(significand * 2.0 ** (max(exponent, 1) - bias), -1 if sign else 1)


def test_integers_mean_themselves():
    codes = torch.arange(256).to(torch.uint8)
    meant = [float(code if code < 128 else code - 256) for code in range(256)]
    assert reference.decode(codes, INT8).tolist() == meant
    values = torch.tensor([2.5, 3.5, -2.5, -3.5, 2.5000002, -126.5, 126.50001, -0.0])
    same(reference.decode(reference.encode(values, INT8), INT8), torch.tensor([2.0, 4, -2, -4, 3, -126, 127, 0]))


def finite_codes(format: BlockFormat) -> torch.Tensor:
    """Return all valid codes, ordered by magnitude within each sign."""
    codes = torch.arange(256).to(torch.uint8)
    return codes[reference.decode(codes, format).isfinite() & (codes != reference.NEGATIVE_ZERO)]


def nearest(values: torch.Tensor, format: BlockFormat) -> torch.Tensor:
    """Encode by exhaustive search: to nearest, ties to even."""
    positive = finite_codes(format)
    positive = positive[positive < 0x80]
    grid = reference.decode(positive, format).double()
    distance = (values.abs().double().unsqueeze(1) - grid).abs()
    tie = distance == distance.amin(dim=1, keepdim=True)
    odd = (positive & 1).double()
    codes = positive[torch.where(tie, odd, 2.0).argmin(dim=1)]
    return torch.where((values < 0) & (codes > 0), codes | 0x80, codes)


def test_all_codes_mean_what_the_specification_says():
    meant = torch.tensor([value_of(code) for code in range(256)])
    same(reference.decode(torch.arange(256).to(torch.uint8), E4M3), meant)


@pytest.mark.parametrize("format", [E4M3, INT8], ids=lambda format: format.element)
def test_codes_come_back(format):
    codes = finite_codes(format)
    same(reference.encode(reference.decode(codes, format), format), codes)


def test_fnuz_writes_and_reads_the_same_bytes():
    codes = finite_codes(E4M3)
    same(codes.view(torch.float8_e4m3fnuz).float() * 2, reference.decode(codes, E4M3))
    values = torch.cat([every_bf16(), spread(1 << 16, seed=1)])
    values = values[values.abs() <= E4M3.max]
    same((values / 2).to(torch.float8_e4m3fnuz).view(torch.uint8), reference.encode(values, E4M3))


def test_encoding_rounds_to_nearest_even():
    grid = reference.decode(finite_codes(E4M3), E4M3).sort().values
    ties = (grid[1:] + grid[:-1]) / 2
    values = torch.cat(
        [grid, ties, ties.nextafter(torch.tensor(9e9)), ties.nextafter(torch.tensor(-9e9)), every_bf16()]
    )
    values = values[values.abs() <= E4M3.max]
    same(reference.encode(values, E4M3), nearest(values, E4M3))


@pytest.mark.parametrize("format", FORMATS, ids=str)
@pytest.mark.parametrize("segments", [1, 3, 64])
@pytest.mark.parametrize("numel", LENGTHS)
def test_layout_and_error(numel, segments, format):
    x = spread(numel, seed=numel)
    wire = reference.quantize_pack(x, segments, format)
    layout = SegmentLayout(format=format, numel=numel, segments=segments)
    assert wire.shape == layout.shape and layout.stride % 16 == 0
    assert format.blocks(layout.stride) == layout.blocks
    back = reference.unpack(wire, numel, torch.float32, format)
    amax = reference.split(x, layout).abs().amax(dim=1, keepdim=True).repeat(1, BLOCK)
    mantissa_bits, bias = BITS.get(format.element, (1, 0))  # even steps of 1
    step = 2.0 ** (1 - bias - mantissa_bits) / format.max
    relative = 2.0 ** -(mantissa_bits + 1) if format == E4M3 else 0.0
    bound = torch.maximum(x.abs() * relative, reference.join(amax, layout) * step / 2) * (1 + 1e-5)
    assert ((back - x).abs() <= bound).all()


@pytest.mark.parametrize("format", FORMATS, ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_special_blocks(format, dtype):
    x = special_blocks(dtype)
    wire = reference.quantize_pack(x, 1, format)
    codes, scales = reference.read_segments(wire, E4M3)
    back = reference.unpack(wire, x.numel(), torch.float32, format)
    poisoned = ~x.float().view(-1, BLOCK).isfinite().all(dim=1)
    names = [name for special in SPECIAL for name in (special, "plain")]
    for name, code, scale, values, poison in zip(names, codes, scales, back.view(-1, BLOCK), poisoned, strict=True):
        assert bool(scale.isnan()) == bool(poison) == bool(values.isnan().all()), name
        # A scale that was rounded up, past the end of fp32's range.
        overflows = "max finite" in name and format == INT8
        assert poison or overflows or values.isfinite().all(), name
        assert not (code == reference.NEGATIVE_ZERO).any(), name
        if name in ("zeros", "negative zero"):
            assert scale == 1 and not code.any(), name


@pytest.mark.parametrize("format", FORMATS, ids=str)
def test_error_feedback_makes_up_for_what_was_lost(format):
    x, rounds = torch.randn(4097, generator=torch.Generator().manual_seed(0)), 50
    residual, sent, plain = torch.zeros_like(x), torch.zeros_like(x), torch.zeros_like(x)
    for _ in range(rounds):
        sent += reference.unpack(reference.quantize_pack_ef(x, residual, 3, format), 4097, torch.float32, format)
        plain += reference.unpack(reference.quantize_pack(x, 3, format), 4097, torch.float32, format)
    error = (sent - rounds * x).norm() / (rounds * x).norm()
    assert error < 0.1 * (plain - rounds * x).norm() / (rounds * x).norm()
    assert error < 0.001


def test_reduction_is_the_sum_of_what_is_unpacked():
    segments = [spread(300, seed) for seed in range(5)]
    wire = torch.cat([reference.quantize_pack(x, 1, E4M3) for x in segments])
    total = torch.zeros(300)
    for segment in wire:
        total += reference.unpack(segment.unsqueeze(0), 300, torch.float32, E4M3)
    same(reference.reduce_segments(wire, 300, E4M3), total)
    same(reference.reduce_requant(wire, E4M3), reference.quantize_pack(total, 1, E4M3).flatten())


def test_rows_are_blocks_too():
    x = spread(5 * 256, seed=3).view(5, 256)
    raw = reference.quantize_rows(x, E4M3)
    assert raw.shape == (5, 256 + 8)
    back = reference.unpack(reference.quantize_pack(x, 1, E4M3), x.numel(), torch.bfloat16, E4M3)
    same(reference.dequantize_rows(raw, torch.bfloat16, E4M3), back.view(5, 256))


def test_error_of_one_pass_and_of_an_all_reduce():
    def error(actual: torch.Tensor, exact: torch.Tensor) -> torch.Tensor:
        return (actual - exact).norm() / exact.norm()

    x = torch.randn(1 << 20, generator=torch.Generator().manual_seed(0))
    assert error(reference.unpack(reference.quantize_pack(x, 4, E4M3), x.numel(), torch.float32, E4M3), x) < 0.030
    ranks = [x.roll(rank) for rank in range(4)]
    wires = torch.stack([reference.quantize_pack(rank, 4, E4M3) for rank in ranks])
    reduced = torch.stack([reference.reduce_requant(wires[:, segment].contiguous(), E4M3) for segment in range(4)])
    total = reference.unpack(reduced, x.numel(), torch.float32, E4M3)
    assert error(total, torch.stack(ranks).sum(dim=0)) < 0.042


def test_integers_lose_less():
    x = torch.randn(1 << 18, generator=torch.Generator().manual_seed(0))
    back = reference.unpack(reference.quantize_pack(x, 1, INT8), x.numel(), torch.float32, INT8)
    assert (back - x).norm() / x.norm() < 0.0075
