"""The regional all-reduce: accuracy, identical bits on all ranks, and traffic between regions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist

from monarch_titan.float8 import collectives, regions
from monarch_titan.float8.format import BlockFormat
from monarch_titan.float8.regions import RegionTransport, all_reduce
from tests.simulators.wires import together

NUMEL = 40_000
"""Not whole blocks, and not whole segments of any number of ranks here."""


class Counted:
    """A process group that counts what its rank sends to each other one."""

    def __init__(self, group: Any) -> None:
        self.group, self.sent = group, Counter()

    def send(self, tensors: list[torch.Tensor], other: int, tag: int) -> Any:
        self.sent[other] += tensors[0].nbytes
        return self.group.send(tensors, other, tag)

    def recv(self, tensors: list[torch.Tensor], other: int, tag: int) -> Any:
        return self.group.recv(tensors, other, tag)


def reduce(
    values: Sequence[torch.Tensor], regions: Sequence[Sequence[int]], carried: Sequence[torch.Tensor] | None = None
) -> tuple[list[torch.Tensor], list[Counter[int]]]:
    """Return each rank's result and the bytes it sent to each peer; update the residuals."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def one(rank: int) -> tuple[torch.Tensor, Counter[int]]:
        connection = dist.TCPStore("127.0.0.1", store.port, is_master=False)
        group = Counted(dist.ProcessGroupGloo(connection, rank, len(values), timedelta(seconds=20)))
        own, before = values[rank].clone(), None if carried is None else carried[rank]
        total = all_reduce(own, before, RegionTransport(group, rank, regions), BlockFormat())
        assert total.sent == group.sent.total()
        result = torch.empty_like(own)
        total.read(result)
        if before is not None:
            before.copy_(own)
        return result, group.sent

    results, sent = zip(*together([lambda rank=rank: one(rank) for rank in range(len(values))]), strict=True)
    return list(results), list(sent)


def gaussian(rank: int, numel: int = NUMEL) -> torch.Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(rank))


@pytest.fixture(autouse=True)
def several_chunks(monkeypatch):
    """Force several chunks and buckets, the last of them partial."""
    monkeypatch.setattr(collectives, "CHUNK", 4096)
    monkeypatch.setattr(regions, "BUCKET", 3 * 4096)


@pytest.mark.parametrize(
    "regions", [[[0, 1], [2, 3]], [[0, 2], [1, 3]], [[0, 1, 2], [3, 4]], [[0], [1, 2]], [[1], [0], [2, 3]]], ids=str
)
def test_all_have_the_same_sum_and_what_is_lost_is_carried(regions):
    values = [gaussian(rank) for rank in range(sum(map(len, regions)))]
    exact, carried = torch.stack(values).double().sum(0), [torch.zeros(NUMEL) for _ in values]
    plain, _ = reduce(values, regions)
    fed, _ = reduce(values, regions, carried)
    for results in (plain, fed):
        assert all(torch.equal(result, results[0]) for result in results)
        assert float((results[0].double() - exact).norm() / exact.norm()) < 0.06
    torch.testing.assert_close(fed[0] + sum(carried), exact.float())


def test_a_region_of_four_sends_a_quarter_to_the_other_one():
    regions = [range(4), range(4, 8)]
    _, sent = reduce([gaussian(rank, 1 << 18) for rank in range(8)], regions)
    crossing = sum(sent[rank][other] for rank in regions[0] for other in regions[1])
    # Where all exchange with all, each sends an eighth of the elements to each twice.
    assert crossing / (4 * 4 * 2 / 8 * (1 << 18)) == pytest.approx(1 / 4, rel=0.1)


@pytest.mark.parametrize("numel", [1, 5, 129, 8193])
def test_any_size(numel):
    values = [gaussian(rank, numel) for rank in range(4)]
    results, _ = reduce(values, [[0, 1], [2, 3]])
    exact = torch.stack(values).sum(0)
    assert float((results[3] - exact).norm()) <= 0.08 * float(exact.norm())


def test_what_is_not_finite_reaches_all():
    values = [gaussian(rank) for rank in range(4)]
    values[3][NUMEL // 2] = float("nan")
    results, _ = reduce(values, [[0, 1], [2, 3]], [torch.zeros(NUMEL) for _ in values])
    assert all(result[NUMEL // 2].isnan() for result in results)
