"""The check of a sum passes every rounding, and finds damage in any section of the buffer."""

import functools
from types import SimpleNamespace

import pytest
import torch

from monarch_titan.options.sections import Float8Comm
from monarch_titan.quorum import sum_check
from monarch_titan.quorum.all_reduce import QuorumAllReduce, has_error_feedback
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.sum_check import BLOCK
from tests.support.float8_exchange import Peers

NUMEL = 20 * BLOCK + 1001
FORMATS = {
    "float32": None,
    "e4m3": Float8Comm(between_replicas=True, min_numel=1, error_feedback=False),
    "e4m3 with feedback": Float8Comm(between_replicas=True, min_numel=1),
    "int8 with feedback": Float8Comm(between_replicas=True, min_numel=1, format="int8"),
}
VALUES = {
    "normal": lambda noise, rank: noise,
    "heavy tails": lambda noise, rank: noise * (8 * noise.flip(0)).exp(),
    "constant": lambda noise, rank: torch.full_like(noise, 0.1 + rank / 7),
    "cancelling": lambda noise, rank: noise + (-1) ** rank * 1e6,
    "loud beside quiet blocks": lambda noise, rank: noise * 1e9 ** (torch.arange(NUMEL) // BLOCK % 2),
    "subnormal": lambda noise, rank: noise * 1e-40,
    "zero": lambda noise, rank: 0 * noise,
    "overflowing": lambda noise, rank: noise * 5e37,
}


def summed(float8, members, values=VALUES["normal"]):
    """Return each member's buffer after two sums. The managers assert that these are right."""

    def member(manager):
        exchange = QuorumAllReduce(manager, float8)
        residual = torch.zeros(NUMEL) if float8 and has_error_feedback(float8, NUMEL) else None
        noise = torch.randn(NUMEL, generator=torch.Generator().manual_seed(manager.rank))
        for scale in (1.0, 1e-4):  # the second sum is mostly the residual of the first
            buffer = SumBuffer(manager, exchange, torch.device("cpu"))
            buffer.lay_out(NUMEL, {"weight": torch.tensor([0.3])}, {"row": torch.eye(members)[manager.rank]})
            buffer.values.copy_(scale * values(noise, manager.rank))
            buffer.sum(residual)
            buffer.commit()
        return buffer

    peers = Peers(members)
    return peers.together([functools.partial(member, manager) for manager in peers.managers])


@pytest.mark.parametrize("values", VALUES)
@pytest.mark.parametrize("kind", FORMATS)
def test_rounding_is_no_error(kind, values):
    for members in (1, 3):
        assert summed(FORMATS[kind], members, VALUES[values])[0]["row"].tolist() == [1] * members


DAMAGES = {
    "bit 30": lambda buffer: buffer.values[-1:].view(torch.int32).bitwise_xor_(1 << 30),
    "NaN": lambda buffer: buffer.values[5].fill_(torch.nan),
    "doubled": lambda buffer: buffer.values.mul_(2),
    "halved": lambda buffer: buffer.values.mul_(0.5),
    "negated": lambda buffer: buffer.values.neg_(),
    "half is cleared": lambda buffer: buffer.values[: NUMEL // 2].zero_(),
    "shifted": lambda buffer: buffer.values.copy_(buffer.values.roll(4)),
    "weight": lambda buffer: buffer["weight"].mul_(0.999),
    "lowest bit of a row": lambda buffer: buffer._rows_twice[0, :1].view(torch.int32).bitwise_xor_(1),
    "all is cleared": lambda buffer: buffer._flat.zero_(),
    "all is doubled": lambda buffer: buffer._flat.mul_(2),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("kind", ["float32", "e4m3"])
def test_damage_is_found(kind, damage):
    buffer, _ = summed(FORMATS[kind], 2)
    assert buffer._is_right()
    DAMAGES[damage](buffer)
    assert not buffer._is_right()


def test_float32_finds_an_error_of_a_tenth_of_the_largest_value():
    buffer, _ = summed(None, 2)
    buffer.values[1] += buffer.values.max() / 10
    assert not buffer._is_right()


@pytest.mark.parametrize("lane", [0, 1, 64, 77, 127])
def test_float8_finds_a_kernel_that_loses_one_of_its_128_lanes(lane):
    values = 1 + torch.rand(128 * BLOCK, generator=torch.Generator().manual_seed(0))
    description = sum_check.describe(values, 1, quantized=True)

    def matches():
        return sum_check.matches([sum_check.measure(values.split(100_000), quantized=True)], [description])

    assert matches()
    values[lane::128] = 0
    assert not matches()


@pytest.mark.parametrize("damage", ["bit 30", "NaN", "doubled", "halved", "negated", "half is cleared", "shifted"])
def test_probes_alone_find_damage_to_a_bucket_in_float32(damage):
    bucket = SimpleNamespace(values=torch.randn(NUMEL, generator=torch.Generator().manual_seed(0)))
    one = torch.ones(1)
    descriptions = [sum_check.describe(bucket.values, 2), sum_check.describe(one, 2)]

    def matches():
        measured = [sum_check.measure([bucket.values], with_largest=False), sum_check.measure([one])]
        return sum_check.matches(measured, descriptions)

    assert matches()
    DAMAGES[damage](bucket)
    assert not matches()
