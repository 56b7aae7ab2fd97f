"""A process group whose other ranks do not exist. They send what this rank sends, and add nothing to a sum."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves


class Finished(dist.Work):
    def __init__(self, results):
        super().__init__()
        self._future = torch.futures.Future()
        self._future.set_result(tree_leaves(results))

    def wait(self, timeout=None):
        return True

    is_completed = is_success = wait

    def get_future(self):
        return self._future


class HollowGroup(dist.ProcessGroup):
    device = "sim"

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)

    def getBackendName(self):  # noqa: N802
        return "sim"

    @property
    def _device_types(self):
        """Where torch puts objects that it sends as tensors."""
        return [torch.device(self.device)]

    @property
    def group_name(self):
        return dist.distributed_c10d._world.pg_names[self]

    def get_backend(self, device):
        return self

    _get_backend = get_backend

    def allreduce(self, tensors, *_, **__):
        return Finished(tensors)

    allreduce_coalesced = broadcast = reduce = send = recv = allreduce

    def barrier(self, *_, **__):
        return Finished([])

    @torch.no_grad()
    def allgather(self, outputs, tensors, *_, **__):
        for given in tree_leaves(tensors)[:1]:
            for output in tree_leaves(outputs):
                if 0 < output.numel() <= 2**16:
                    repeated = given.flatten().repeat(-(-output.numel() // given.numel()))
                    output.copy_(repeated[: output.numel()].view_as(output))
        return Finished(outputs)

    all_gather_single = reduce_scatter_single = all_to_all_single = alltoall = gather = scatter = allgather

    def all_gather_single_coalesced(self, outputs, tensors, *_, **__):
        for output, tensor in zip(outputs, tensors, strict=True):
            self.allgather(output, tensor)
        return Finished(outputs)

    reduce_scatter_single_coalesced = all_gather_single_coalesced
