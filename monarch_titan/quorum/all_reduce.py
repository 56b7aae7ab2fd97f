"""The sum of a flat float32 buffer across replicas, either exact or quantized to one byte per element.

The counts, weights and float buffers at its end are never quantized: they use a separate all-reduce.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch.distributed import ReduceOp

from monarch_titan.control.events import WRONG_SUM
from monarch_titan.float8 import collectives, regions
from monarch_titan.float8.format import BlockFormat
from monarch_titan.float8.regions import RegionTransport

if TYPE_CHECKING:
    from monarch_titan.float8.collectives import ByteTransport
    from monarch_titan.options.sections import Float8Comm
    from monarch_titan.quorum.manager import ReplicaManager

LINK_ADVICE = "; if this repeats, test the GPUs and their links with monarch-titan check"
FLOAT8_ADVICE = "; if this repeats, the FP8 kernels may be wrong: set float8_comm.between_replicas = false"


@dataclass(kw_only=True, slots=True)
class PendingSum:
    """A sum that counts only if the attempt commits."""

    buffer: torch.Tensor
    bytes: int
    """Payload size: the input of the all-reduce or, with FP8, the bytes that this rank sent."""
    residual: torch.Tensor | None = None
    total: collectives.QuantizedSum | regions.RegionalSum | None = None

    def pieces(self, numel: int) -> Iterable[torch.Tensor]:
        """Return the sum of the first ``numel`` elements before the commit, in consecutive pieces."""
        values = self.buffer[:numel]
        return [values] if self.total is None else self.total.pieces(values)

    def commit(self, store_residual: Callable[[torch.Tensor], object] | None = None) -> None:
        """Store the sum in the buffer, and the quantization error in the residual or with ``store_residual``."""
        if self.total is not None and self.residual is not None:
            values = self.buffer[: self.residual.numel()]
            (store_residual or self.residual.copy_)(values)
            self.total.read(values)


def has_error_feedback(config: Float8Comm, numel: int) -> bool:
    """Return whether a fragment of this size has a residual."""
    return config.between_replicas and config.error_feedback and numel >= max(config.min_numel, 1)


class QuorumAllReduce:
    """Sums buffers over the quorum.

    Args:
        manager: TorchFT's manager, which provides the quorum and collects errors.
        config: None disables FP8.
    """

    def __init__(self, manager: ReplicaManager, config: Float8Comm | None) -> None:
        self._manager = manager
        self._config = config if config is not None and config.between_replicas else None
        self.format = BlockFormat() if config is None else BlockFormat(element=config.format)
        self.wrong_sum = WRONG_SUM + (LINK_ADVICE if self._config is None else FLOAT8_ADVICE)
        """The error of a sum that fails its check."""

    def quantizes(self, numel: int) -> bool:
        """Return whether a tensor of this size is sent with one byte per element."""
        return self._config is not None and numel >= max(self._config.min_numel, 1)

    def sum(self, buffer: torch.Tensor, numel: int, residual: torch.Tensor | None = None) -> PendingSum:
        """Sum a buffer over the quorum, quantizing its first ``numel`` elements if configured.

        Errors go to the manager. The buffer is in use until ``commit``, and only ``commit`` changes the residual,
        which may be in host memory.
        """
        if self._config is None or not self.quantizes(numel):
            self._manager.allreduce(buffer, reduce_op=ReduceOp.SUM).wait()
            return PendingSum(buffer=buffer, bytes=buffer.nbytes)
        values = buffer[:numel]
        exact = buffer[numel:]
        pending = PendingSum(buffer=buffer, bytes=exact.nbytes, residual=residual)

        def run(wire: ByteTransport | RegionTransport) -> None:
            if isinstance(wire, RegionTransport):
                cpu_values = values.cpu()
                cpu_residual = None if residual is None else residual.cpu()
                total = regions.all_reduce(cpu_values, cpu_residual, wire, self.format)
                pending.bytes += total.sent
                if residual is None:
                    total.read(values)
                else:
                    values.copy_(cpu_values)
                    pending.total = total
            elif residual is None:
                pending.bytes += collectives.all_reduce(values, wire, self.format)
            else:
                pending.total = collectives.all_reduce_with_feedback(values, residual, wire, self.format)
                pending.bytes += pending.total.sent

        if not exact.numel():
            self._manager.exchange(run)
            return pending
        exact_work = self._manager.allreduce(exact, reduce_op=ReduceOp.SUM)
        self._manager.exchange(run)
        exact_work.wait()
        return pending
