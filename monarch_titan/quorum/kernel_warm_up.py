"""A small sum without peers, which loads the kernels that later run beside a pending collective.

A GPU's driver loads a kernel at its first launch, and for that waits for all running kernels. During a collective it
would wait for the peers, with a lock that the abort after a peer's failure needs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import torch

from monarch_titan.options.sections import Float8Comm
from monarch_titan.quorum import sum_check
from monarch_titan.quorum.all_reduce import QuorumAllReduce
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.rank.tensors import wait_for_stream


class _NoPeers:
    """Stands in for the manager, for its transport and for their pending work. Nothing is sent."""

    rank = 0
    size = 2
    queues_collectives = True

    def num_participants(self) -> int:
        return self.size

    def allreduce(self, *_: object, **__: object) -> _NoPeers:
        return self

    expect = all_to_all = all_gather = wait = allreduce

    def exchange(self, run: Callable[[Any], None]) -> None:
        run(self)

    def confirm(self, is_right: Callable[[], torch.Tensor], _: str) -> None:
        is_right().bitwise_not().float()  # the objection of ``AbortableNCCL.confirm``


def load_sum_kernels(float8: Float8Comm, device: torch.device) -> None:
    """Launch each kernel of a sum once: for whole blocks and a part of one, for a bucket, and with a residual."""
    manager = cast("ReplicaManager", _NoPeers())
    blocks = 2 + (float8.min_numel if float8.between_replicas else 0) // sum_check.BLOCK
    zeros = torch.zeros(blocks * sum_check.BLOCK + 1, dtype=torch.float32, device=device)
    for exchange in (QuorumAllReduce(manager, None), QuorumAllReduce(manager, float8)):
        for values in (zeros, zeros[:-1]):
            for residual in (None, values):
                buffer = SumBuffer(manager, exchange, device)
                buffer.send_ahead(values)
                buffer.lay_out(len(values), {"term": zeros[:1]}, {})
                buffer.sum(residual, limit=1.0)
    wait_for_stream()
