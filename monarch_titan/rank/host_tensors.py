"""Tensors that training keeps in host memory, in the blocks that its snapshots use too.

A copy of such a tensor takes no time and no further memory. In return, a tensor that a snapshot has must not change:
its next values go to other blocks, which the older copy gives up.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Generator, Sequence

import torch

from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.snapshots.memory_file import BlockLoan

logger = logging.getLogger(__name__)


class HostTensors:
    """The memory of one list of tensors, whose sizes stay the same. ``device`` reads and writes it directly."""

    def __init__(self, writer: SnapshotWriter, device: torch.device) -> None:
        self._writer = writer
        self._device = device
        self._loan: BlockLoan | None = None

    @property
    def may_be_shared(self) -> bool:
        """Whether a snapshot may have the present tensors."""
        return self._loan is not None

    @contextlib.contextmanager
    def rewriting(self, like: Sequence[torch.Tensor]) -> Generator[list[torch.Tensor]]:
        """Yield tensors to fill. They may be the present ones, which otherwise stay readable until the block ends.

        After the block, wait for the device before the next snapshot or call.
        """
        self._writer.finish()  # a snapshot that is being written is not in the store yet
        loan = None
        try:
            loan = self._writer.slots.lend([each.nbytes for each in like if each.numel()], self._device, self._loan)
        except OSError as error:
            logger.warning("the host's store has no memory for the training, which now takes plain memory: %s", error)
        blocks = iter(loan.tensors if loan else ())
        try:
            yield [
                next(blocks).view(each.dtype).view(each.shape)
                if loan and each.numel()
                else torch.empty(each.shape, dtype=each.dtype, device="cpu")
                for each in like
            ]
        finally:
            if loan is not self._loan:
                self.release(waits=False)
                self._loan = loan

    def keep(self, loaded: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Replace the present tensors by those of a snapshot that is being read, and return the new ones.

        Those that are in this rank's own blocks stay there. A clone of each would take half a snapshot's memory again.
        """
        self.release()
        self._loan = self._writer.slots.lend_again(loaded)
        lent = {each.data_ptr() for each in self._loan.tensors} if self._loan else ()
        return [each if each.data_ptr() in lent else each.clone() for each in loaded]

    def release(self, *, waits: bool = True) -> None:
        """Give the memory back. The present tensors must not be used any more.

        Args:
            waits: False if the host waits for the device's transfers anyway, before anything else gets the memory.
        """
        if self._loan is not None:
            if waits and self._device.type != "cpu":
                torch.accelerator.current_stream().synchronize()
            self._writer.finish()
            self._writer.slots.take_back(self._loan)
            self._loan = None
