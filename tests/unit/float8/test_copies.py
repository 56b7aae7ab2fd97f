"""The bytes that torch moves around the kernels: copies, fills and padding."""

import math

import pytest
import torch

from monarch_titan.float8 import collectives, ops
from monarch_titan.float8.collectives import QuantizedSum
from monarch_titan.float8.format import BLOCK, BLOCK_BYTES, BlockFormat
from monarch_titan.float8.fsdp import MessageLayout
from monarch_titan.float8.kernels import CpuKernels
from monarch_titan.float8.regions import RegionalSum
from tests.simulators.wires import Hub, together

E4M3 = BlockFormat()
RANKS, NUMEL = 8, 1 << 17
NORMS = [(0, 61), (NUMEL // 2, 64)]
"""The exact columns of a layer. Their bytes need padding."""

CODE = BLOCK_BYTES / BLOCK
"""Bytes of an element on the wire."""

PASSES = {"aten::copy_": 2, "aten::fill_": 1}
"""How often an operation reads or writes each element of its first argument."""

ITEM_BYTES = {"unsigned char": 1, "c10::BFloat16": 2, "float": 4}

with_kernels = pytest.mark.skipif(not CpuKernels.path.exists(), reason="without the kernels, torch does all the work")


def extra_bytes(call):
    """Return the bytes that all copies and fills of a call read and write."""
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], record_shapes=True) as profile:
        call()
    return sum(
        PASSES[event.name] * math.prod(event.input_shapes[0]) * ITEM_BYTES[event.input_dtypes[0]]
        for event in profile.events()
        if event.name in PASSES
    )


def values(*shape, dtype=torch.float32, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


@with_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_reduce_scatter(dtype):
    message, gradients = MessageLayout(NUMEL, dtype, E4M3, NORMS), values(RANKS, NUMEL, dtype=dtype)
    shard = torch.empty(NUMEL, dtype=dtype)
    by_kernels = gradients.nbytes + 2 * CODE * gradients.numel() + shard.nbytes
    assert extra_bytes(lambda: message.reduce(message.pack(gradients), shard)) / by_kernels < 0.005


@with_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_all_gather(dtype):
    message, parameters = MessageLayout(NUMEL, dtype, E4M3, NORMS), values(RANKS, NUMEL, dtype=dtype)
    wire = message.pack(parameters)
    by_kernels = (RANKS + 1) * NUMEL * (dtype.itemsize + CODE)
    assert extra_bytes(lambda: (message.pack(parameters[:1]), message.unpack(wire, parameters))) / by_kernels < 0.005


@with_kernels
def test_bfloat16_is_written_in_place_at_any_element():
    wire, out = ops.quantize_pack(values(NUMEL)), torch.empty(NUMEL + 1, dtype=torch.bfloat16)[1:]
    assert extra_bytes(lambda: ops.unpack_out(wire, out)) == 0


@with_kernels
def test_a_regional_sum_is_read_in_place():
    segment = QuantizedSum(format=E4M3, chunks=[ops.quantize_pack(values(NUMEL), 2)], sent=0)
    out = torch.empty(4 * NUMEL)
    assert extra_bytes(lambda: RegionalSum(buckets=[[segment] * 4], sent=0).read(out)) == 0


class Silent:
    """The last of three ranks, on a wire that moves nothing."""

    rank, size = 2, 3

    def transfer(self, *buffers):
        return self

    expect = all_to_all = all_gather = wait = transfer


@with_kernels
def test_error_feedback_pads_no_short_segment():
    gradients, residual = values(NUMEL), torch.zeros(NUMEL)
    assert extra_bytes(lambda: collectives.all_reduce_with_feedback(gradients, residual, Silent(), E4M3)) == 0


@pytest.mark.parametrize(
    "numel", [1, 3 * 200, 3 * 200 - 2, 3 * 129 - 1], ids=["empty", "equal", "short", "a block less"]
)
def test_error_feedback_treats_a_short_segment_as_padded_with_zeros(numel):
    def reduce(size):
        hub, inputs = Hub(3), [values(numel, seed=rank) for rank in range(3)]
        inputs = [torch.nn.functional.pad(part, (0, size - numel)) for part in inputs]
        calls = [(part, torch.zeros(size), hub.wire(rank), E4M3) for rank, part in enumerate(inputs)]
        sums = together([lambda call=call: collectives.all_reduce_with_feedback(*call) for call in calls])
        return [*sums[0].chunks, *(residual[:numel] for residual in inputs)]

    assert all(map(torch.equal, reduce(numel), reduce(numel + -numel % 3)))
