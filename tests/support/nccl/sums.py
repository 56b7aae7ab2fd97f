"""The sums of one peer, as an outer step and as a synchronous step take them, without a lighthouse."""

from __future__ import annotations

import logging
import time
from datetime import timedelta

import torch
from torch.distributed.fsdp import fully_shard

from monarch_titan.quorum.all_reduce import QuorumAllReduce, has_error_feedback
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.rank.tensors import local
from monarch_titan.synchronous.overlap import OverlappedAllReduce

LAYERS = 4
LAYER_NUMEL = 20_011
MODEL_NUMEL = LAYERS * LAYER_NUMEL


class Manager(ReplicaManager):
    """The real collectives and errors, in a given quorum. With ``aborts``, it aborts before it confirms a sum."""

    def __init__(self, group, size: int, *, aborts: bool = False) -> None:
        self._group = self._pg = group
        self._size = size
        self._aborts = aborts
        self._errored = None
        self._timeout = timedelta(seconds=30)
        self._logger = logging.getLogger(__name__)

    def wait_quorum(self) -> None:
        pass

    def is_participating(self) -> bool:
        return True

    def num_participants(self) -> int:
        return self._size

    def confirm(self, is_right, reason) -> None:
        if self._aborts and self.exchanged():
            time.sleep(1)  # its last bytes arrive
            self._group.abort()
        super().confirm(is_right, reason)


def outer_sum(manager: Manager, float8, values: torch.Tensor) -> torch.Tensor | None:
    """Return the sum of the members' values, or None if it would not commit."""
    exchange = QuorumAllReduce(manager, float8)
    buffer = SumBuffer(manager, exchange, values.device)
    buffer.lay_out(len(values), {"exact": torch.arange(1001.0, 1017.0)}, {})
    buffer.values.copy_(values)
    buffer.sum(torch.zeros_like(values) if float8 and has_error_feedback(float8, len(values)) else None)
    if not manager.exchanged():
        return None
    buffer.commit()
    assert buffer["exact"].cpu().equal(manager.num_participants() * torch.arange(1001.0, 1017.0))
    total = buffer.values.cpu()
    buffer.free()
    return total


class _Layer(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(LAYER_NUMEL, device="cuda"))

    def forward(self, loss, gradient):
        return loss + self.weight.dot(gradient)


class _Model(torch.nn.Module):
    """Its gradients are its input."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(fully_shard(_Layer()) for _ in range(LAYERS))

    def forward(self, values):
        loss = values.new_zeros(())
        for layer, gradient in zip(self.layers, values.chunk(LAYERS), strict=True):
            loss = layer(loss, gradient)
        return loss


class Steps:
    """Backward passes under FSDP. From a quorum's second on, they send their buckets ahead."""

    def __init__(self) -> None:
        self._model = fully_shard(_Model())
        self._weight = torch.ones((), device="cuda")
        self._overlap = OverlappedAllReduce(
            [self._model], lambda: self._buffer, self._weight.device, has_user_code=False
        )
        self._manager = None
        self._buffer = None

    def backward(self, manager: Manager, float8, values: torch.Tensor) -> None:
        overlaps = manager is self._manager
        self._manager = manager
        self._buffer = SumBuffer(manager, QuorumAllReduce(manager, float8), values.device)
        self._overlap.begin_passes(lambda: self._weight, overlaps=overlaps)
        self._model(values).backward()
        assert len(self._overlap.buckets) >= LAYERS
        assert len(self._buffer.buckets) == (len(self._overlap.buckets) - 1 if overlaps else 0)

    def sum(self, manager: Manager, float8, values: torch.Tensor) -> torch.Tensor | None:
        """Return what ``outer_sum`` does, for a step whose gradients are the values."""
        self.backward(manager, float8, values)
        self._overlap.end_passes()
        buffer = self._overlap.send_rest(self._weight)
        self._buffer = None
        assert not self._overlap.is_outdated(self._weight)
        last = self._overlap.buckets[-1]
        buffer.lay_out(last.numel, {"weight": self._weight[None]}, {})
        last.write(buffer.values, self._weight)
        buffer.sum()
        if not manager.exchanged():
            assert self._take_gradients().equal(values.cpu()), "the next attempt needs the gradients"
            return None
        for bucket, total in zip(self._overlap.buckets, [*buffer.buckets, buffer.values], strict=True):
            bucket.read(total, self._weight)
        buffer.free()
        return self._take_gradients()

    def _take_gradients(self) -> torch.Tensor:
        gradients = torch.cat([local(each.grad).cpu() for each in self._overlap.parameters])
        self._model.zero_grad()
        return gradients
