"""Sums gradients in their own memory, on a GPU that has no room for all their buckets.

Each bucket's sum overwrites its gradients before the next bucket is allocated. Another attempt needs those gradients,
so they go to host memory while their bucket travels. They take the blocks of the older copy there. Repeating the step
instead would show it twice to a user's code, and to the counters of tokens and of experts.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.rank.host_tensors import HostTensors
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.tensors import local_gradient
from monarch_titan.synchronous.buckets import GradientBucket


class InPlaceSum:
    """The gradients that one sum overwrites."""

    def __init__(self, writer: SnapshotWriter, device: torch.device) -> None:
        self._memory = HostTensors(writer, device)
        self._saved: dict[int, torch.Tensor] = {}
        """The id of a parameter -> the place of its gradient in host memory."""
        self._overwritten: list[torch.Tensor] = []

    def begin(self, buckets: Sequence[GradientBucket]) -> None:
        """Take the host memory for the gradients of some buckets. ``restore`` or ``forget`` must follow."""
        parameters = [parameter for bucket in buckets if bucket.can_hold_sum for parameter in bucket.parameters]
        with self._memory.rewriting([local_gradient(each) for each in parameters]) as saved:
            self._saved = dict(zip(map(id, parameters), saved, strict=True))

    def replace(self, bucket: GradientBucket, buffer: SumBuffer) -> None:
        """Replace the gradients of the bucket that was sent last by its sum. Those in bfloat16 keep their bucket."""
        if not bucket.can_hold_sum:
            return
        for parameter in bucket.parameters:
            self._saved[id(parameter)].copy_(local_gradient(parameter), non_blocking=True)
        self._overwritten += bucket.parameters
        bucket.hold(buffer.take_bucket())

    def restore(self) -> None:
        """Put this replica's own gradients back."""
        for parameter in self._overwritten:
            local_gradient(parameter).copy_(self._saved[id(parameter)], non_blocking=True)
        self._memory.release()
        self.forget()

    def forget(self) -> None:
        """Give up this replica's own gradients, once the host has waited for the sum."""
        self._overwritten = []
        self._saved = {}
        self._memory.release(waits=False)
