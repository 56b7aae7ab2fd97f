"""What a hollow rank has in place of its peers, its disk and the kernels that only a GPU has."""

from __future__ import annotations

import contextlib
import functools
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.attention.flex_attention import AuxOutput

from monarch_titan import upstream
from monarch_titan.float8 import kernels, ops
from monarch_titan.installation.stock import is_stock
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.manager import NEEDS_STATE
from monarch_titan.rank import process_groups
from monarch_titan.rank.process_groups import member_name
from monarch_titan.titan import installed
from monarch_titan.training import assembly
from monarch_titan.training.saving import rank_files, save
from tests.simulators.rehearsal.group import HollowGroup
from tests.support.comparisons.float8_numbers import CAPABILITY


def peers(replicas, ranks):
    """The other ranks of the replica, and a lighthouse that always has all replicas in its quorum, and heals ours."""
    quorum = SimpleNamespace(
        **dict.fromkeys(("replica_rank", "max_replica_rank", "max_step"), 0),
        **dict.fromkeys(("replica_world_size", "max_world_size"), replicas),
        quorum_id=1,
        recover_dst_replica_ranks=[],
        recover_src_replica_rank=1,
        store_address="",
        recover_src_manager_address="",
        replica_ids=[member_name(replica, 0) for replica in range(replicas)],
    )
    client = SimpleNamespace(
        _quorum=lambda step, **_: SimpleNamespace(**vars(quorum), heal=step == NEEDS_STATE),
        _checkpoint_metadata=lambda *_, **__: "",
        should_commit=lambda rank, step, vote, timeout: vote,
    )
    store, new_group = dist.HashStore(), dist.new_group
    is_right = SumBuffer._is_right

    def host_group(**options):
        group = new_group(**options | {"backend": "sim"})
        group.device = "cpu"
        return group

    return [
        mock.patch.multiple(
            "torchft.manager",
            TCPStore=lambda **_: store,
            ManagerServer=lambda **_: SimpleNamespace(address=lambda: "here", shutdown=lambda: None),
            ManagerClient=lambda *_, **__: client,
        ),
        mock.patch.multiple(process_groups, create_store_client=lambda *_: store, backend_of=lambda *_, **__: "nccl"),
        mock.patch.multiple(
            upstream,
            connect_nccl=lambda *where, timeout, **_: HollowGroup(*where, timeout),
            NcclHandle=lambda _: SimpleNamespace(error=lambda _: "", can_revoke=True),
        ),
        mock.patch.object(SumBuffer, "_is_right", lambda buffer: is_right(buffer) | True),  # the peers add nothing
        mock.patch.object(torch.cuda, "Event", torch.Event),
        mock.patch("monarch_titan.upstream.nccl._nccl_is_rewritten", lambda: True),
        mock.patch.multiple(
            dist,
            init_process_group=functools.partial(dist.init_process_group, store=store, rank=0, world_size=ranks),
            new_group=lambda *each, **options: (host_group if options.get("backend") == "gloo" else new_group)(
                *each, **options
            ),
        ),
    ]


def disk(written):
    """Append the size of this rank's files to ``written``: its own values, and its share of the common ones."""

    def write(state, folder, shares, offered, group):
        items = {id(item): (item, sharing) for item, sharing in state.items.values()}.values()
        common = rank_files.divide(
            [item for item, sharing in items if sharing is not save.TensorSharing.OWN], len(shares.savers)
        )
        own = [item for item, sharing in items if sharing is save.TensorSharing.OWN]
        written.append(sum(item.size for item in (*own, *common[shares.own])))
        folder.mkdir(parents=True)
        (folder / ".metadata").touch()
        return []

    return [mock.patch.object(save, "write", write)]


def host_memory():
    """Large copies within host memory are left out, as those of the device are. They would touch gigabytes."""
    copy, to, clone = torch.Tensor.copy_, torch.Tensor.to, torch.Tensor.clone

    def is_large(tensor):
        return type(tensor) is torch.Tensor and tensor.is_cpu and tensor.numel() > 2**20

    def copy_unless_large(target, source, *more, **options):
        return target if is_large(target) and is_large(source) else copy(target, source, *more, **options)

    def to_unless_large(tensor, *where, **options):
        return tensor if is_large(tensor) and where == ("cpu",) else to(tensor, *where, **options)

    def clone_unless_large(tensor, **options):
        return torch.empty_like(tensor) if is_large(tensor) else clone(tensor, **options)

    return [mock.patch.multiple(torch.Tensor, copy_=copy_unless_large, to=to_unless_large, clone=clone_unless_large)]


def _attention(q, k, v):
    """Has the memory of FlexAttention: the output and one float32 per query and head, but no scores."""
    return torch.ops.aten._scaled_dot_product_cudnn_attention(q, k, v, None, True)[:2]


def attention():
    if installed.version() == "v4":

        def flex(q, k, v, *, return_aux, **_):
            out, lse = _attention(q, k, v)
            return out, AuxOutput(lse=lse if return_aux.lse else None)

        return [mock.patch("monarch_titan.titan.v4.cpu.flex_attention", flex)]

    def forward(self, q_BLNH, k_BLNH, v_BLNH, **__):  # noqa: N803 (TorchTitan shards attention by these names)
        return _attention(*(x.transpose(1, 2) for x in (q_BLNH, k_BLNH, v_BLNH)))[0].transpose(1, 2)

    return [mock.patch("monarch_titan.titan.v3.cpu.SdpaAttention.forward", forward)]


def stock_attention():
    """The GPU's attention, for which ``attention`` stands, is no code of a user's."""
    names = "SdpaAttention", "FlexInnerAttention"
    return [mock.patch.object(assembly, "is_stock", lambda layer: layer.__name__ in names or is_stock(layer))]


class _NoKernels(kernels.Float8Kernels):
    def launch(self, kernel, operation):
        """Leave the outputs as they were allocated."""


def float8_kernels():
    """Our kernels for communication, and torchao's Triton kernels: each allocates what the real one returns."""
    from torchao.prototype.moe_training import fp8_grouped_mm
    from torchao.prototype.moe_training.ep import kernels as padding

    def scales(x, *shape):
        return x.new_ones(shape, dtype=torch.float32)

    def rows(x, output_dtype, **_):
        return torch.empty_like(x, dtype=output_dtype), scales(x, len(x), 1)

    def columns(x, output_dtype, **_):
        return torch.empty_like(x, dtype=output_dtype), scales(x, len(x), 1, x.shape[2])

    def transposed(x, output_dtype, **_):
        return x.new_empty(x.shape, dtype=output_dtype).mT, scales(x, len(x), x.shape[1])

    def per_group(a, b, ends, dtype, **_):
        return sum(((x.new_empty(x.T.shape, dtype=dtype).T, scales(x, len(ends) * x.shape[1])) for x in (a, b)), ())

    return [
        mock.patch.object(ops, "implementation", lambda _: _NoKernels()),
        mock.patch(CAPABILITY[installed.version()], lambda *_: True),
        mock.patch.object(padding, "fill_indices_wrapper", lambda *each: each[0].new_zeros(each[5], dtype=torch.int32)),
        mock.patch.multiple(
            fp8_grouped_mm,
            triton_fp8_rowwise_2d_scale_and_cast=rows,
            triton_fp8_colwise_3d_scale_and_cast=columns,
            triton_fp8_rowwise_3d_transpose_rhs=transposed,
            triton_fp8_per_group_colwise_scales_dual=per_group,
        ),
    ]


@contextlib.contextmanager
def all_of(replicas, ranks, written):
    with contextlib.ExitStack() as stack:
        for patch in (
            *peers(replicas, ranks),
            *disk(written),
            *host_memory(),
            *attention(),
            *stock_attention(),
            *float8_kernels(),
        ):
            stack.enter_context(patch)
        yield
