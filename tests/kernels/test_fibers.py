"""The GPU emulation itself: divergence detection and the conversion instructions."""

from __future__ import annotations

import ctypes
import math

import pytest
import torch

from monarch_titan.float8 import reference
from monarch_titan.float8.format import Format
from monarch_titan.float8.kernels import POINTER, U32, Operation
from tests.kernels.builds import FLAVOURS, HERE, KERNELS, SOFT, Divergence, Fibers
from tests.kernels.inputs import every_bf16, same, special_blocks, spread

DTYPES = {"ocp": torch.float8_e4m3fn, "fnuz": torch.float8_e4m3fnuz}
LARGEST = {"ocp": 448.0, "fnuz": 240.0}
ALL_CODES = torch.arange(256).to(torch.uint8)


@pytest.fixture(params=FLAVOURS)
def flavour(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def fibers(fibers_folder, flavour: str) -> Fibers:
    return Fibers(fibers_folder, flavour)


def test_all_codes_are_converted_both_ways(fibers, flavour):
    """Compares with torch, which supports both flavours."""
    values = ALL_CODES.view(DTYPES[flavour]).float()
    same(fibers.decode(ALL_CODES), values)
    finite = values.isfinite()
    same(fibers.encode(values[finite]), ALL_CODES[finite])


def test_all_values_are_rounded_to_nearest_even(fibers, flavour):
    grid = ALL_CODES.view(DTYPES[flavour]).float()
    grid = grid[grid.isfinite()].sort().values
    ties = (grid[1:] + grid[:-1]) / 2
    neighbours = [ties.nextafter(torch.tensor(limit)) for limit in (math.inf, -math.inf)]
    values = torch.cat([ties, *neighbours, every_bf16(), spread(4096, seed=1)])
    values = values[values.abs() <= LARGEST[flavour]]
    same(fibers.encode(values), values.to(DTYPES[flavour]).view(torch.uint8))


def test_what_is_out_of_range_is_no_number(fibers, flavour):
    largest = LARGEST[flavour]
    values = torch.tensor([2.0 * largest, -2.0 * largest, math.inf, math.nan])
    assert fibers.decode(fibers.encode(values)).isnan().all()


def test_both_flavours_mean_the_same_by_all_codes(fibers_folder):
    """For every valid code, the OCP value is twice the FNUZ value, in both directions."""
    ocp, fnuz = (Fibers(fibers_folder, flavour) for flavour in FLAVOURS)
    values = ocp.decode(ALL_CODES)
    held = values.isfinite() & (ALL_CODES != reference.NEGATIVE_ZERO)
    same(fnuz.decode(ALL_CODES[held]) * 2, values[held])
    same(fnuz.encode(values[held] / 2), ocp.encode(values[held]))


def test_gpus_without_instructions_for_it_write_and_read_the_same_bytes(fibers_folder):
    soft, format = Fibers(fibers_folder, SOFT), Format()
    for values in (special_blocks(torch.float32), every_bf16(), spread(4097, seed=1)):
        wire = reference.quantize_pack(values, 1, format)
        same(soft.quantize_pack(values, 1, format), wire)
        back = [kernels.unpack(wire, values.numel(), torch.float32, format) for kernels in (soft, reference)]
        same(*back)


class Diverging(Operation):
    _fields_ = (("out", POINTER), ("kind", U32), ("blocks", U32))


KINDS = {
    "kLaneLeaves": "lane 0 of team 0 waits in a team operation at fibers.cpp:{0}, lane 5 of team 0 has left the kernel",
    "kTwoLines": "lane 0 of team 0 waits in a team operation at fibers.cpp:{1}, "
    "lane 1 of team 0 waits in a team operation at fibers.cpp:{0}",
    "kTwoCopies": "lane 0 of team 0 waits in a team operation at block.h:{0}, "
    "lane 3 of team 0 waits in a team operation at block.h:{0}",
    "kBarrierSkipped": "lane 0 of team 0 waits in a barrier at fibers.cpp:{0}, lane 0 of team 7 has left the kernel",
    "kBarrierAndTeam": "lane 0 of team 0 waits in a team operation at fibers.cpp:{1}, "
    "lane 2 of team 0 waits in a barrier at fibers.cpp:{0}",
    "kTwoBarriers": "lane 0 of team 0 waits in a barrier at fibers.cpp:{1}, "
    "lane 0 of team 3 waits in a barrier at fibers.cpp:{0}",
}
"""Expected message for each kernel of fibers.cpp, with placeholders for line numbers."""


def run_diverging(fibers: Fibers, kind: int) -> list[int]:
    out = (ctypes.c_uint32 * 512)()
    fibers.launch("diverging", Diverging(ctypes.addressof(out), kind, 64))
    return list(out)


def test_threads_that_stay_together_get_their_results(fibers):
    largest = [lane // 8 * 8 + 7 if lane // 8 % 2 else 0 for lane in range(256)]
    assert run_diverging(fibers, 0) == largest * 2


def calls_of(kind: str) -> list[int]:
    """Return the line numbers of a kernel's team operations and barriers."""
    source = (HERE / "fibers.cpp").read_text().splitlines()
    start = next(index for index, line in enumerate(source) if f"case {kind}:" in line)
    body = source[start : start + source[start:].index("                break;")]
    return [start + index + 1 for index, line in enumerate(body) if "team_max(" in line or "__syncthreads(" in line]


@pytest.mark.parametrize("kind", KINDS)
def test_threads_that_part_are_found(fibers, kind):
    block_h = (KERNELS / "include" / "block.h").read_text().splitlines()
    in_block_scale = [index for index, line in enumerate(block_h, 1) if "team_max(" in line]
    with pytest.raises(Divergence) as divergence:
        run_diverging(fibers, 1 + list(KINDS).index(kind))
    expected = KINDS[kind].format(*(calls_of(kind) or in_block_scale))
    assert str(divergence.value) == f"workgroup 0 diverges: {expected}"
    test_threads_that_stay_together_get_their_results(fibers)
