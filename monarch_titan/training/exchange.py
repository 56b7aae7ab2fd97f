"""What replicas sum: a flat float32 buffer, exactly, or most of it with one byte an element.

Counts, weights and float buffers at the end of the buffer always travel exactly, in an all-reduce of their own.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch.distributed import ReduceOp

from monarch_titan.float8 import collectives, regions
from monarch_titan.float8.format import Format
from monarch_titan.float8.regions import Regions

if TYPE_CHECKING:
    from monarch_titan.float8.collectives import Wire
    from monarch_titan.options.sections import Float8Comm
    from monarch_titan.training.quorum import ReplicaManager


@dataclass(kw_only=True, slots=True)
class PendingSum:
    """A sum that counts only if the attempt commits."""

    buffer: torch.Tensor
    bytes: int
    """Payload: what the all-reduce was given, or in FP8 what this rank has sent."""
    residual: torch.Tensor | None = None
    total: collectives.Sum | regions.RegionalSum | None = None

    def commit(self) -> None:
        """Have the sum in the buffer, and in the residual what is to be made up for in the next one."""
        if self.total is not None and self.residual is not None:
            values = self.buffer[: self.residual.numel()]
            self.residual.copy_(values)
            self.total.read(values)


class Exchange:
    """Sums buffers over the quorum.

    Args:
        manager: TorchFT's manager, in whose quorum it happens and which is told of what goes wrong.
        config: None for no FP8.
    """

    def __init__(self, manager: ReplicaManager, config: Float8Comm | None) -> None:
        self._manager = manager
        self._config = config if config is not None and config.between_replicas else None
        self.format = Format() if config is None else Format(element=config.format)

    def quantizes(self, numel: int) -> bool:
        """Whether so many elements travel with one byte each."""
        return self._config is not None and numel >= max(self._config.min_numel, 1)

    def new_residual(self, numel: int, device: torch.device) -> torch.Tensor | None:
        """Zeros for what a fragment of so many elements loses on its way, float32; None where nothing is kept."""
        if self._config is None or not self._config.error_feedback or not self.quantizes(numel):
            return None
        return torch.zeros(numel, dtype=torch.float32, device=device)

    def sum(self, buffer: torch.Tensor, numel: int, residual: torch.Tensor | None = None) -> PendingSum:
        """Sum a buffer over the quorum, its first ``numel`` elements perhaps in FP8. Errors are the manager's to tell.

        The buffer is in use until ``commit``; the residual changes only there.
        """
        if self._config is None or not self.quantizes(numel):
            self._manager.allreduce(buffer, reduce_op=ReduceOp.SUM).wait()
            return PendingSum(buffer=buffer, bytes=buffer.nbytes)
        values, exact = buffer[:numel], buffer[numel:]
        attempt = PendingSum(buffer=buffer, bytes=exact.nbytes, residual=residual)

        def run(wire: Wire | Regions) -> None:
            if isinstance(wire, Regions):
                here, carried = values.cpu(), None if residual is None else residual.cpu()
                total = regions.all_reduce(here, carried, wire, self.format)
                attempt.bytes += total.sent
                if residual is None:
                    total.read(values)
                else:
                    values.copy_(here)
                    attempt.total = total
            elif residual is None:
                attempt.bytes += collectives.all_reduce(values, wire, self.format)
            else:
                attempt.total = collectives.all_reduce_with_feedback(values, residual, wire, self.format)
                attempt.bytes += attempt.total.sent

        small = self._manager.allreduce(exact, reduce_op=ReduceOp.SUM)
        self._manager.exchange(run)
        small.wait()
        return attempt
