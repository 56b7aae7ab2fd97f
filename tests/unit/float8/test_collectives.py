"""The FP8 all-reduce: accuracy, error feedback, and identical bits on all ranks."""

from __future__ import annotations

import functools
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from monarch_titan.float8 import collectives, ops
from monarch_titan.float8.collectives import GroupWire, PairWire, all_reduce, all_reduce_with_feedback
from monarch_titan.float8.format import BLOCK, BlockFormat
from tests.simulators.wires import Hub, together

E4M3 = BlockFormat()
NUMEL = 40_000
"""Not whole blocks, and not whole segments of any number of ranks here."""


@pytest.fixture(autouse=True)
def several_chunks(monkeypatch):
    """Force more chunks than can be in flight, the last of them partial."""
    monkeypatch.setattr(collectives, "CHUNK", 4096)


def gaussian(numel: int, seed: int) -> torch.Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def heavy_tailed(numel: int, seed: int) -> torch.Tensor:
    """Student's t with 2 degrees of freedom, whose variance is infinite."""
    normal = torch.randn(3, numel, generator=torch.Generator().manual_seed(seed))
    return normal[0] / (normal[1:].square().sum(0) / 2).sqrt()


@functools.cache
def language_model() -> tuple[torch.nn.Module, torch.Tensor]:
    """A small transformer that has learned a little of a text, and the text."""
    torch.manual_seed(0)
    text = torch.frombuffer(bytearray(Path(__file__).read_bytes()), dtype=torch.uint8).long()
    layers = [torch.nn.TransformerEncoderLayer(64, 4, 256, dropout=0.0, batch_first=True) for _ in range(2)]
    model = torch.nn.Sequential(torch.nn.Embedding(256, 64), *layers, torch.nn.Linear(64, 256))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    for seed in range(20):
        optimizer.zero_grad()
        loss(model, text, seed).backward()
        optimizer.step()
    return model, text


def loss(model: torch.nn.Module, text: torch.Tensor, seed: int) -> torch.Tensor:
    starts = torch.randint(len(text) - 33, (8, 1), generator=torch.Generator().manual_seed(seed))
    batch = text[starts + torch.arange(33)]
    return torch.nn.functional.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())


def gradient(numel: int, seed: int) -> torch.Tensor:
    """Return gradients of a model in training, repeated to the required size."""
    model, text = language_model()
    parts = torch.autograd.grad(loss(model, text, 1000 + seed), list(model.parameters()))
    flat = torch.cat([part.flatten() for part in parts])
    return flat.repeat(-(-numel // flat.numel()))[:numel].clone()


KINDS = {"gaussian": gaussian, "heavy-tailed": heavy_tailed, "gradient": gradient}


def error(found: torch.Tensor, exact: torch.Tensor) -> float:
    return float((found.double() - exact.double()).norm() / exact.double().norm())


def reduce(values: list[torch.Tensor], format: BlockFormat = E4M3) -> list[torch.Tensor]:
    """Return each rank's result."""
    hub, results = Hub(len(values)), [part.clone() for part in values]
    together([lambda rank=rank: all_reduce(results[rank], hub.wire(rank), format) for rank in range(len(values))])
    return results


def feed_back(
    values: list[torch.Tensor], carried: list[torch.Tensor], format: BlockFormat = E4M3
) -> list[torch.Tensor]:
    """Return each rank's result and update the residuals."""
    hub, lost = Hub(len(values)), [part.clone() for part in values]
    results = [torch.empty_like(part) for part in values]

    def one(rank: int) -> None:
        before = carried[rank].clone()
        total = all_reduce_with_feedback(lost[rank], carried[rank], hub.wire(rank), format)
        assert torch.equal(carried[rank], before), "a round that fails must find it as it was"
        total.read(results[rank])

    together([lambda rank=rank: one(rank) for rank in range(len(values))])
    for rank, part in enumerate(lost):
        carried[rank].copy_(part)
    return results


def same_bits(results: list[torch.Tensor]) -> None:
    for result in results[1:]:
        assert torch.equal(result.view(torch.int32), results[0].view(torch.int32))


# How exact


@pytest.mark.parametrize("kind", KINDS)
def test_one_pass(kind):
    values = KINDS[kind](1 << 18, 0)
    wire = ops.quantize_pack(values)
    assert error(ops.unpack(wire, values.numel()), values) < 0.030


def test_int8_is_a_third_as_far_off_for_values_of_one_size():
    values = [gaussian(NUMEL, rank) for rank in range(4)]
    results = reduce(values, BlockFormat(element="int8"))
    same_bits(results)
    assert error(results[0], torch.stack(values).double().sum(0)) < 0.042 / 3


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
def test_all_reduce_is_as_exact_with_32_ranks_as_with_2(kind):
    errors = {}
    for ranks in (2, 3, 8, 32):
        values = [KINDS[kind](NUMEL, rank) for rank in range(ranks)]
        results = reduce(values)
        same_bits(results)
        errors[ranks] = error(results[0], torch.stack(values).double().sum(0))
    assert max(errors.values()) < 0.042, errors
    # Gradients of one model are alike: their sum is larger than what each has lost.
    assert max(errors.values()) < 1.1 * errors[2], errors


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("format", [E4M3, BlockFormat(element="int8")], ids=str)
def test_error_feedback_makes_up_for_both_roundings(kind, format):
    """In 50 rounds of one and the same gradient, which plain rounding gets wrong in the same way each time."""
    ranks, rounds, numel = 3, 50, 6_000
    values = [KINDS[kind](numel, rank) for rank in range(ranks)]
    carried, fed = [torch.zeros(numel) for _ in values], torch.zeros(numel, dtype=torch.float64)
    for _ in range(rounds):
        results = feed_back(values, carried, format)
        same_bits(results)
        fed += results[0].double()
    exact = rounds * torch.stack(values).double().sum(0)
    assert error(fed, exact) < 0.001 < error(rounds * reduce(values, format)[0], exact)
    # The residuals add up to the remaining error.
    assert error(fed + torch.stack(carried).double().sum(0), exact) < 1e-6


@pytest.mark.parametrize("numel", [0, 1, 5, 127, 129, 4096, 4097, 4096 * 2 + 3])
def test_any_size(numel):
    values = [gaussian(numel, rank) for rank in range(3)]
    exact = torch.stack(values).double().sum(0)
    plain, carried = reduce(values), [torch.zeros(numel) for _ in values]
    fed = feed_back(values, carried)
    for results in (plain, fed):
        same_bits(results)
        assert float((results[0].double() - exact).norm()) <= 0.05 * float(exact.norm())
    torch.testing.assert_close(fed[0] + sum(carried), exact.float())


def test_what_adds_nothing_changes_nothing():
    """A replica that has just healed gives zeros."""
    values = [gaussian(NUMEL, 0), gaussian(NUMEL, 1)]
    total = torch.stack(values).sum(0)
    assert error(reduce([*values, torch.zeros(NUMEL)])[0], total) < 0.042
    assert torch.equal(reduce([torch.zeros(NUMEL)] * 3)[2], torch.zeros(NUMEL))


# What is not finite


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("feedback", [False, True])
@pytest.mark.parametrize("format", [E4M3, BlockFormat(element="int8")], ids=str)
def test_what_is_not_finite_on_one_rank_reaches_all_in_its_block(value, feedback, format):
    values = [gaussian(NUMEL, rank) for rank in range(3)]
    values[1][NUMEL // 2] = value
    carried = [torch.zeros(NUMEL) for _ in values]
    results = feed_back(values, carried, format) if feedback else reduce(values, format)
    for result in results:
        assert result[NUMEL // 2].isnan()
        assert 0 < result.isnan().sum() <= BLOCK
        assert result.isfinite().sum() >= NUMEL - BLOCK
    assert all(part.isfinite().all() for part in carried), "the next round must not be poisoned by this one"


# Wires


Make = Callable[[dist.ProcessGroupGloo, int, int], collectives.ByteTransport]


def over_gloo(make: Make, values: list[torch.Tensor]) -> tuple[list[torch.Tensor], list[int]]:
    """Return each rank's result and the bytes it reports as sent."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    results = [part.clone() for part in values]

    def one(rank: int) -> int:
        connection = dist.TCPStore("127.0.0.1", store.port, is_master=False)
        group = dist.ProcessGroupGloo(connection, rank, len(values), timedelta(seconds=20))
        return all_reduce(results[rank], make(group, rank, len(values)), E4M3)

    return results, together([lambda rank=rank: one(rank) for rank in range(len(values))])


@pytest.mark.parametrize("make", [PairWire, GroupWire])
@pytest.mark.parametrize("ranks", [1, 2, 4])
def test_gloo_gives_the_same_bits(make, ranks):
    values = [gaussian(NUMEL, rank) for rank in range(ranks)]
    results, sent = over_gloo(make, values)
    expected = reduce(values)
    for result in results:
        assert torch.equal(result, expected[0])
    # A byte an element and 4 for a block's scale, twice, of what is for others; segments are whole blocks.
    share = (ranks - 1) / ranks
    assert all(2 * share * 132 / 128 * NUMEL <= count <= 2 * share * 1.1 * NUMEL for count in sent)


def test_bytes_are_a_quarter_of_fp32_and_half_of_bf16(monkeypatch):
    monkeypatch.undo()
    numel, ranks = 1 << 20, 4
    hub, values = Hub(ranks), gaussian(numel, 0)
    sent = together([lambda rank=rank: all_reduce(values.clone(), hub.wire(rank), E4M3) for rank in range(ranks)])[0]
    segments, total = hub.messages[0][0], hub.messages[1][0]
    assert sent == segments[1:].nbytes + (ranks - 1) * total.nbytes
    fp32 = 2 * (ranks - 1) / ranks * 4 * numel
    assert sent / fp32 <= 0.26 and sent / (fp32 / 2) <= 0.52


def test_ranks_are_at_most_a_few_chunks_apart(monkeypatch):
    """Memory for wires must not grow with the tensor."""
    allocated = []
    empty = torch.Tensor.new_empty

    def new_empty(like, *shape, **options):
        allocated.append(shape)
        return empty(like, *shape, **options)

    monkeypatch.setattr(torch.Tensor, "new_empty", new_empty)
    reduce([gaussian(60 * 4096, 0)])
    assert len(allocated) == collectives.DEPTH + 2 * collectives.AHEAD
