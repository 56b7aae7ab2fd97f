"""FP8's error feedback of one fragment: the rounding error of its last sum, which the next sum makes up for."""

from __future__ import annotations

import logging
from collections.abc import Callable

import numpy as np
import torch

from monarch_titan.rank.host_tensors import HostTensors
from monarch_titan.rank.tensors import PIECE, ShardSignature, on_device, quick_checksums

logger = logging.getLogger(__name__)


class ErrorFeedback:
    """Flat float32 values with their checksum.

    Args:
        host: the memory for values in host memory. With None, they are on the device.
    """

    def __init__(self, numel: int, device: torch.device, host: HostTensors | None) -> None:
        self._device = device
        self._host = host
        self.values = _host_zeros(numel) if host else torch.zeros(numel, dtype=torch.float32, device=device)
        self.checksum: int | None = None
        """That of the values when they were last set; None before."""

    def signature(self, values: torch.Tensor | None = None) -> ShardSignature:
        """Return the signature of the present values, or of the next ones."""
        return ShardSignature(on_device((self.values if values is None else values).split(PIECE), self._device))

    def store(self, values: torch.Tensor) -> None:
        """Take the error of a sum that has committed, which is on the device."""
        if self._host is not None:
            with self._host.rewriting([values]) as (memory,):
                self.values = memory
        self.values.copy_(values, non_blocking=True)
        (self.checksum,) = quick_checksums(self.signature(values))  # this also waits for the host's bytes

    def load(self, values: torch.Tensor, checksum: int | None) -> None:
        """Take the values of a copy."""
        if self._host is None:
            self.values.copy_(values)
        else:
            (self.values,) = self._host.keep([values])
        self.checksum = checksum

    def repair(self) -> bool:
        """Clear the values after silent data corruption, and return True. That loses one error, as healing does."""
        if self.checksum is None or [self.checksum] == quick_checksums(self.signature()):
            return False
        logger.warning("FP8's error feedback has changed in memory, and starts again at zero.")
        self.clear()
        return True

    def clear(self) -> None:
        if self._host is None:
            self.values.zero_()
        else:
            self.values = _host_zeros(len(self.values))
            self._host.release()
        (self.checksum,) = quick_checksums(self.signature())

    def leave_snapshots(self, convert: Callable[[torch.Tensor], torch.Tensor], *, stays_on_host: bool) -> None:
        """Replace values in host memory by a tensor that no snapshot has."""
        assert self._host is not None
        self.values = convert(self.values)
        self._host.release()
        self._host = self._host if stays_on_host else None


def _host_zeros(numel: int) -> torch.Tensor:
    """NumPy's zeros take no memory until they are written."""
    return torch.from_numpy(np.zeros(numel, np.float32))
