"""Whole matrices from shards and back, with threads as ranks."""

from __future__ import annotations

import functools
import math
import threading
from collections import defaultdict
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor.placement_types import _StridedShard

from monarch_titan.diloco import whole_matrices
from monarch_titan.diloco.whole_matrices import axes_of, divide_work, map_whole
from monarch_titan.errors import ConfigError
from tests.simulators.wires import together


class Mesh:
    def __init__(self, shape, rank):
        self.shape = shape
        self.place = [int(each) for each in torch.unravel_index(torch.tensor(rank), shape)]

    def size(self, index):
        return self.shape[index]

    def get_local_rank(self, index):
        return self.place[index]

    def get_group(self, index):
        name = index, *self.place[:index], *self.place[index + 1 :]
        return SimpleNamespace(name=name, rank=self.place[index], size=self.shape[index])


class Sharded(SimpleNamespace):
    """Stands for a DTensor."""


@pytest.fixture(autouse=True)
def threads_as_ranks(monkeypatch):
    barriers = {}
    offered = defaultdict(dict)

    def all_to_all_single(output, tensor, received, sent, group):
        assert tensor.is_contiguous()
        barrier = barriers.setdefault(group.name, threading.Barrier(group.size, timeout=20))
        offered[group.name][group.rank] = tensor.split(sent)
        barrier.wait()
        for rank, part in enumerate(output.split(received)):
            assert part.shape == offered[group.name][rank][group.rank].shape
            part.copy_(offered[group.name][rank][group.rank])
        barrier.wait()

    def broadcast(tensor, group, group_src):
        copies = tensor.new_empty(group.size, *tensor.shape)
        all_to_all_single(copies, tensor.expand_as(copies).contiguous(), [1] * group.size, [1] * group.size, group)
        tensor.copy_(copies[group_src])

    monkeypatch.setattr(dist, "all_to_all_single", all_to_all_single)
    monkeypatch.setattr(dist, "broadcast", broadcast)
    monkeypatch.setattr(whole_matrices, "DTensor", Sharded)
    monkeypatch.setattr(whole_matrices, "local", lambda parameter: parameter.shard)


def shard_of(whole, mesh, placements):
    """Shard as TorchTitan does: by the model's parallelism, and then by FSDP, whose placement may be strided."""
    order = sorted(range(len(placements)), key=lambda index: isinstance(placements[index], _StridedShard))
    for index in order:
        if not placements[index].is_replicate():
            dim = placements[index].dim
            chunks = whole.chunk(mesh.size(index), dim)
            whole = chunks[mesh.place[index]] if mesh.place[index] < len(chunks) else whole.narrow(dim, 0, 0)
    return whole


def parameter_of(whole, mesh, placements):
    shard = shard_of(whole, mesh, placements)
    return Sharded(device_mesh=mesh, placements=placements, size=whole.size, ndim=whole.ndim, shard=shard)


def running_sums(matrices):
    """Each element of the result depends on the place of all before it."""
    return matrices.cumsum(-1).cumsum(-2)


@pytest.mark.parametrize("count", [1, 3, 13])
@pytest.mark.parametrize("size", [(12, 12), (7, 5), (1, 2)])
@pytest.mark.parametrize(
    ("shape", "placements"),
    [
        ((4,), [Shard(1)]),
        ((3,), [Shard(2)]),
        ((2, 3), [Replicate(), Shard(1)]),
        ((3, 2), [Shard(1), Replicate()]),
        ((3, 2), [Shard(1), Shard(2)]),
        ((3, 2), [_StridedShard(1, split_factor=2), Shard(1)]),
        ((3, 2), [Shard(1), Shard(0)]),
        ((2, 2), [_StridedShard(0, split_factor=2), Shard(0)]),
        ((2, 1, 2, 2), [Replicate(), Shard(2), _StridedShard(1, split_factor=2), Shard(1)]),
    ],
    ids=str,
)
def test_each_matrix_is_whole_on_one_rank_and_returns_to_its_shards(shape, placements, size, count):
    whole = torch.randint(100, (count, *size), generator=torch.Generator().manual_seed(0))
    changed = []

    def change(matrices):
        changed.append(len(matrices))
        return running_sums(matrices)

    def on_rank(rank):
        mesh = Mesh(shape, rank)
        parameter = parameter_of(whole, mesh, placements)
        replicating, sharding = axes_of("weight", parameter)
        result = parameter.shard.clone()

        def change_share(shards):
            if shards:
                for shard, new in zip(shards, map_whole(change, torch.stack(shards), sharding), strict=True):
                    shard.copy_(new)

        divide_work(change_share, result.unbind(), replicating)
        assert torch.equal(result, shard_of(running_sums(whole), mesh, placements))

    together([functools.partial(on_rank, rank) for rank in range(math.prod(shape))])
    assert sum(changed) == count and max(changed) == math.ceil(count / math.prod(shape))


@pytest.mark.parametrize(("shape", "placements"), [((3,), [Shard(1)]), ((2, 2), [Shard(1), Shard(0)])], ids=str)
def test_rows_of_two_dimensions_stay_together_in_uneven_shards(shape, placements):
    whole = torch.arange(4 * 7 * 2 * 5).view(4, 7, 2, 5)

    def on_rank(rank):
        mesh = Mesh(shape, rank)
        parameter = parameter_of(whole, mesh, placements)
        result = map_whole(running_sums, parameter.shard.flatten(2), axes_of("w13", parameter, row_dim=-3).sharding)
        assert torch.equal(result, shard_of(running_sums(whole.flatten(2)), mesh, placements))

    together([functools.partial(on_rank, rank) for rank in range(math.prod(shape))])


def test_unknown_sharding_is_refused():
    parameter = parameter_of(torch.zeros(8, 4), Mesh((2,), 0), [Shard(0)])
    parameter.shard = torch.zeros(5, 4)
    with pytest.raises(ConfigError, match=r"orthogonalize must be false, because layers\.0\.w has an unknown sharding"):
        axes_of("layers.0.w", parameter)
