"""Turns off the overlap of the gradient sum with the backward pass, if a GPU has no memory for its buckets."""

from __future__ import annotations

import logging

import torch

from monarch_titan.training.tensors import on_all_ranks

logger = logging.getLogger(__name__)

USABLE_SHARE = 0.9
"""The rest of a GPU's memory is left to fragmentation and to the libraries."""


class Headroom:
    """Decides once whether the buckets fit, from the memory use of the process's first step, which never overlaps.

    All ranks call each method together.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._working_bytes: int | None = None
        """The memory that the passes of that step have taken and freed again."""
        self._has_room: bool | None = None if device.type == "cuda" else True

    def note_passes(self) -> None:
        """Note that the passes of a step have ended."""
        if self._has_room is None:
            self._working_bytes = torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()

    def allows(self, bucket_bytes: int) -> bool:
        """Before a step, return whether all ranks have room for their buckets, even at the peak of the passes."""
        if self._has_room is None and self._working_bytes is not None:
            needed = torch.cuda.memory_allocated() + self._working_bytes + bucket_bytes
            usable = USABLE_SHARE * torch.cuda.get_device_properties(self._device).total_memory
            self._has_room = on_all_ranks(needed <= usable, self._device)
            if not self._has_room:
                logger.warning("A GPU is nearly full, so the sum between replicas follows the backward pass.")
        return bool(self._has_room)
