"""Tells from a rank's measured memory whether its GPU has room for what would make fault tolerance faster."""

from __future__ import annotations

import logging
import os

import torch

from monarch_titan.control.contracts import RANKS_PER_GPU
from monarch_titan.rank.tensors import on_all_ranks

logger = logging.getLogger(__name__)

USABLE_SHARE = 0.9
"""The rest is left to fragmentation, and to what the libraries allocate later."""

AMPLE_SHARE = 0.85
"""The same for memory that stays for the whole run, in which later steps may need more than the measured ones."""

MEASURED_STEPS = 2
"""The first step of a process may lack the optimizer's state, so only the second shows the peak."""


class MemoryHeadroom:
    """Measures the first steps of a process. A CPU always has room."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._gpu = None if device.type in ("cpu", "meta") else torch.get_device_module(device)
        self._steps = 0
        self._peak = 0
        self._working_bytes = 0
        """The memory that the passes of the last measured step have taken and freed again."""
        self._may_overlap: bool | None = True if self._gpu is None else None

    def note_passes(self) -> None:
        """Note that the passes of a step have ended. TorchTitan resets torch's own peak whenever it logs."""
        if self._gpu is not None:
            self._steps += 1
            peak = self._gpu.max_memory_allocated()
            self._peak = max(self._peak, peak)
            self._working_bytes = peak - self._gpu.memory_allocated()

    @property
    def knows_peak(self) -> bool:
        return self._steps >= MEASURED_STEPS

    def is_ample_for(self, size: int, between_steps: int) -> bool:
        """Between steps, return whether ``size`` bytes leave ample room, even at the peak of the measured steps.

        Args:
            between_steps: further bytes that will be needed at a moment like this one.
        """
        assert self._gpu is not None
        peak = max(self._peak, self._gpu.memory_allocated() + between_steps)
        return peak + size <= AMPLE_SHARE * self._total()

    def fits_at_peak(self, size: int) -> bool:
        """Return whether ``size`` bytes are known to fit beside the peak of a step."""
        return self._gpu is None or (self.knows_peak and self._peak + size <= USABLE_SHARE * self._total())

    def fits_now(self, size: int) -> bool:
        """Return whether ``size`` bytes fit beside the memory that is in use at this moment."""
        return self._gpu is None or self._gpu.memory_allocated() + size <= USABLE_SHARE * self._total()

    def allows_overlap(self, bucket_bytes: int) -> bool:
        """Before a step, return whether all ranks have room for their buckets, even at the peak of the passes.

        All ranks call this together. They decide once, after the first step, which never overlaps.
        """
        if self._may_overlap is None and self._steps:
            self._may_overlap = on_all_ranks(self.fits_now(self._working_bytes + bucket_bytes), self._device)
            if not self._may_overlap:
                logger.warning("A GPU is nearly full, so the all-reduce between replicas follows the backward pass.")
        return bool(self._may_overlap)

    def _total(self) -> int:
        """Return the bytes that torch has or can get. NCCL, other libraries and other processes have the rest."""
        assert self._gpu is not None
        free, _ = self._gpu.mem_get_info(self._device)  # ranks that share the GPU decide at the same time
        return free // int(os.environ.get(RANKS_PER_GPU, "1")) + self._gpu.memory_reserved(self._device)
