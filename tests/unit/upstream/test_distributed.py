"""Contracts with ``torch.distributed``, FSDP and autograd."""

import errno
import inspect
import pickle
import re
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, ShardPlacementResult
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.experimental._context_parallel._attention import _create_cp_block_mask
from torch.distributed.tensor.placement_types import _StridedShard

from monarch_titan import upstream
from monarch_titan.installation import versions
from monarch_titan.installation.titan_releases import RELEASES
from monarch_titan.titan.compat import fake_ranks


def test_context_parallel_masks_come_in_blocks():
    mesh, block = SimpleNamespace(size=lambda: 2), upstream.CONTEXT_PARALLEL_BLOCK
    sized = "BLOCK_SIZE" in inspect.signature(_create_cp_block_mask).parameters  # from torch 2.16 on
    for length, fits in ((2 * block, True), (3 * block, False)):
        arguments = [lambda b, h, q, kv: q >= kv, 1, 1, length, length, *([(block, block)] if sized else [])]
        try:
            _create_cp_block_mask(*arguments, mesh)
        except (NotImplementedError, ValueError):
            assert not fits, "context parallelism knows larger blocks: correct upstream.CONTEXT_PARALLEL_BLOCK."
        except AttributeError:  # where the mesh would be asked for its rank, after the check
            assert fits, "context parallelism divides any sequence now: upstream.CONTEXT_PARALLEL_BLOCK can go."


def test_fsdp_lets_only_modules_of_one_group_choose_how_they_communicate():
    class Layer(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.dense, self.experts = torch.nn.Linear(3, 5), torch.nn.Parameter(torch.ones(6, 3, 3))

        def forward(self, x):
            return self.dense(x @ self.experts.sum(0))

    asked = []

    class Gather:
        def allocate(self, size, *, dtype, device):
            return torch.zeros(*size, dtype=dtype, device=device)

        def __call__(self, output_tensor, input_tensor, group, async_op=False):
            inside = input_tensor.untyped_storage().data_ptr() == output_tensor.untyped_storage().data_ptr()
            asked.append((output_tensor.numel(), input_tensor.numel(), group.size(), async_op, inside))

    with fake_ranks(1, 4, SimpleNamespace(device_type=None)):
        mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
        inner = ShardPlacementResult(Shard(0), FSDPMeshInfo(mesh=mesh["inner"], shard_mesh_dim=0))
        layer = fully_shard(
            Layer(), mesh=mesh, shard_placement_fn=lambda parameter: inner if parameter.ndim == 3 else Shard(0)
        )
        dense, experts = sorted(upstream.FsdpGroup.of(layer), key=lambda group: len(group.parameters()), reverse=True)
        try:
            layer.set_custom_all_gather(Gather())
            pytest.fail("FSDP takes communication for several groups now: FsdpGroup.set_... can be replaced.")
        except ValueError as error:
            assert "multiple param groups" in str(error)
        assert [(name, parameter.ndim) for _, name, parameter in dense.parameters()] == [("weight", 2), ("bias", 1)]
        assert experts.parameters() == [(layer, "experts", layer.experts)]
        assert (dense.shard_numels(), experts.shard_numels()) == ([9, 3], [27])  # 5 rows on 2 ranks are 3 and 3
        assert (dense.ranks, experts.ranks) == (2, 2) and not dense.transforms
        for group in (dense, experts):
            group.set_all_gather(Gather())
        layer(torch.ones(2, 3))
    assert asked == [(24, 12, 2, False, True), (54, 27, 2, False, True)]


def test_rows_come_back_from_an_all_to_all(one_rank):
    rows = torch.arange(6, dtype=torch.uint8).view(3, 2)
    assert torch.equal(upstream.all_to_all_rows(rows, [3], [3], dist.group.WORLD), rows)


def test_backward_is_seen():
    seen = []

    class Look(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            seen.append(upstream.in_backward())
            return x.clone()

        @staticmethod
        def backward(ctx, grad):
            seen.append(upstream.in_backward())
            return grad

    Look.apply(torch.ones(1, requires_grad=True)).backward()
    assert seen == [False, True]


def test_torch_has_no_public_names_for_what_we_take_from_private_ones():
    wanted = {
        upstream.flight_record: (dist, r"dump\w*trace"),
        upstream.replica_store: (dist, r"get\w*store"),
        upstream.stored_at: (dcp.filesystem, "StorageInfo"),
        upstream.in_backward: (torch.autograd.graph, r"\w*(graph_task|in_backward)"),
    }
    if versions.torchtitan_release() is RELEASES[0]:  # the torch of later releases has it
        wanted[upstream.all_to_all_rows] = dist, "functional_collectives"
    for function, (module, pattern) in wanted.items():
        public = [name for name in dir(module) if name[0] != "_" and re.match(pattern, name)]
        assert not public, f"{module.__name__} has {public} now: use it instead of {function.__name__}()."


def test_flight_record_has_the_format_of_torchfrtrace(one_rank):
    dist.all_reduce(torch.ones(3))
    assert {"version", "entries", "pg_config"} <= pickle.loads(upstream.flight_record()).keys()


def test_replica_store_is_that_of_the_default_group():
    dist.init_process_group("gloo", store=(store := dist.HashStore()), rank=0, world_size=1)
    try:
        upstream.replica_store().set("vote", "yes")
        assert [store.get(key) for key in store.list_keys() if key.endswith("vote")] == [b"yes"]
    finally:
        dist.destroy_process_group()


def test_stored_at_is_the_record_that_torch_writes(tmp_path):
    dcp.save({"weight": torch.ones(3)}, checkpoint_id=tmp_path, no_dist=True)
    [record] = dcp.FileSystemReader(tmp_path).read_metadata().storage_data.values()
    [file] = tmp_path.glob("*.distcp")
    assert upstream.stored_at(file.name, 0, file.stat().st_size) == record


def test_failed_checkpoint_hides_its_cause(tmp_path):
    (file := tmp_path / "file").touch()
    with pytest.raises(dcp.CheckpointException) as failure:
        dcp.save({"weight": torch.ones(3)}, checkpoint_id=file / "step", no_dist=True)
    cause = upstream.root_cause(failure.value)
    assert cause.errno == errno.ENOTDIR and upstream.root_cause(cause) is cause
    assert failure.value.__cause__ is not cause, "CheckpointException has a __cause__ now: delete root_cause()."


def drawn(rank, placements, fill, rows):
    """Return a rank's shard after ``fill``, that of a plain tensor, and whether both leave the same random state."""
    with fake_ranks(rank, 4, SimpleNamespace(device_type=None)):
        mesh = dist.init_device_mesh("cpu", (2, 2))
        whole = torch.zeros(rows, 6)
        sharded = distribute_tensor(whole.clone(), mesh, placements, src_data_rank=None)
        states = []
        for tensor in (sharded, whole):
            torch.manual_seed(0)
            fill(tensor)
            states.append(torch.get_rng_state())
        expected = distribute_tensor(whole, mesh, placements, src_data_rank=None)
        return sharded.to_local(), expected.to_local(), torch.equal(*states)


def test_torch_fills_all_shards_alike_on_a_cpu(monkeypatch):
    monkeypatch.delitem(DTensor._op_dispatcher._custom_op_handlers, torch.ops.aten.normal_.default, raising=False)
    shards = [drawn(rank, [Shard(0), Shard(0)], torch.nn.init.normal_, 8)[0] for rank in range(2)]
    assert torch.equal(*shards), "shards get their own random numbers now: upstream.draw_whole_tensors can go."


@pytest.mark.parametrize("fill", [torch.nn.init.normal_, torch.nn.init.kaiming_uniform_])
@pytest.mark.parametrize("rows", [1, 7])
@pytest.mark.parametrize(
    "placements", [(Replicate(), Shard(0)), (Shard(0), Shard(1)), (_StridedShard(0, split_factor=2), Shard(0))]
)
def test_shards_are_parts_of_one_random_tensor(placements, rows, fill):
    upstream.draw_whole_tensors()
    for rank in range(4):
        shard, expected, has_same_state = drawn(rank, placements, fill, rows)
        assert torch.equal(shard, expected) and has_same_state


def test_sums_of_floats_are_gathered_in_this_thread_and_only_within_the_context():
    """The fake group's all-reduce changes nothing, and its all-gather repeats this rank's values."""

    def results():
        norm = torch.nn.utils.get_total_norm([DTensor.from_local(torch.tensor([2.0]), mesh, [Shard(0)])])
        tensors = [torch.tensor(1.0), torch.tensor(1.0), torch.tensor(1), torch.ones(upstream.MOST_GATHERED // 4 + 1)]
        for tensor, operation in zip(tensors, ("SUM", "MAX", "SUM", "SUM"), strict=True):
            dist.all_reduce(tensor, op=getattr(dist.ReduceOp, operation), group=mesh.get_group())
        return [float(norm.full_tensor()), *(float(tensor.max()) for tensor in tensors)]

    with fake_ranks(0, 4, SimpleNamespace(device_type=None)), ThreadPoolExecutor(1) as other_thread:
        mesh = dist.init_device_mesh("cpu", (4,))
        with upstream.sums_in_rank_order():
            assert results() == [4, 4, 1, 1, 1]
            assert other_thread.submit(results).result() == [2, 1, 1, 1, 1]
        assert results() == [2, 1, 1, 1, 1]


def test_shard_in_host_memory_stays_there_only_without_from_local():
    with fake_ranks(0, 2, SimpleNamespace(device_type=None)):
        like = DTensor.from_local(torch.ones(2), dist.init_device_mesh("cpu", (2,)), [Shard(0)])
        shard = torch.zeros(2, dtype=torch.float64)
        wrapped = upstream.as_dtensor(shard, like)
        assert wrapped.to_local().data_ptr() == shard.data_ptr()
        assert (wrapped.shape, wrapped.dtype, wrapped.placements) == (like.shape, shard.dtype, like.placements)
    source = inspect.getsource(inspect.getmodule(DTensor.from_local))
    assert "local_tensor = local_tensor.to(device_type)" in source, "from_local can replace as_dtensor"


def test_changes_of_a_gradient_are_counted_but_not_under_a_public_name_or_through_its_data():
    with fake_ranks(0, 2, SimpleNamespace(device_type=None)):
        sharded = DTensor.from_local(torch.ones(2), dist.init_device_mesh("cpu", (2,)), [Shard(0)])
        for tensor in (torch.ones(2), sharded):
            before = upstream.changes_of(tensor)
            tensor.data.mul_(2)
            assert upstream.changes_of(tensor) == before, "the checksums of synchronous.overlap can go"
            tensor.mul_(2)
            assert upstream.changes_of(tensor) > before and not hasattr(tensor, "version")


def test_entries_of_a_checkpoint_get_their_nesting_back(tmp_path):
    metadata = dcp.save({"a": {"b.c": 1, "d": [{"e": 2}]}}, checkpoint_id=tmp_path, no_dist=True)
    assert upstream.nested({"a.b.c": 3, "a.d.0.e": 4}, metadata.planner_data) == {"a": {"b.c": 3, "d": [{"e": 4}]}}
    assert upstream.flattened({"a": {"b.c": 3, "d": [{"e": 4}]}}) == ({"a.b.c": 3, "a.d.0.e": 4}, metadata.planner_data)
    assert not hasattr(dcp, "unflatten_state_dict") and not hasattr(dcp, "flatten_state_dict")


def test_lists_of_tensors_have_no_public_operators():
    tensors = [torch.ones(2), torch.ones(1, dtype=torch.int32)]
    upstream.copy_all(tensors, [torch.full((2,), 2.0), torch.full((1,), 3.0)])
    assert [each.tolist() for each in tensors] == [[2, 2], [3]]
    upstream.zero_all(tensors)
    upstream.zero_all([])
    assert not any(map(torch.any, tensors)) and not hasattr(torch, "foreach_copy_")
