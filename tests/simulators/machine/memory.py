"""The memory of an interpreted GPU: the host's, limited to the tensors of one call."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import torch

PIECE = 64
"""Bytes of one write request to the GPU's L2 cache."""


class Fault(Exception):
    """A kernel did what a GPU does not allow, or what the interpreter does not know."""


@dataclass(frozen=True)
class Access:
    """One load or store instruction: ``size`` bytes at each address, by a lane of the wave or warp beside it."""

    addresses: np.ndarray
    waves: np.ndarray
    size: int

    def units(self, unit: int) -> int:
        """Count the aligned units of that many bytes that each wave touches, and sum over the waves."""
        first, last = self.addresses // unit, (self.addresses + self.size - 1) // unit
        order = np.lexsort((self.addresses, self.waves))
        first, last, waves = first[order], last[order], self.waves[order]
        repeated = np.maximum(last[:-1] - first[1:] + 1, 0)[waves[:-1] == waves[1:]]
        return int((last - first + 1).sum() - repeated.sum())


@dataclass(frozen=True)
class Traffic:
    """What a call moved. Lanes of a wave that name the same bytes in one instruction move them once."""

    read: int
    written: int
    write_requests: int
    accesses: int
    """Loads and stores, counted for each lane."""


class Ranges:
    """The bytes of some tensors. The gaps between the rows of a strided matrix are not among them."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        parts = [part for tensor in tensors for part in ([tensor] if tensor.is_contiguous() else tensor)]
        assert all(part.is_contiguous() for part in parts)
        bounds = sorted((part.data_ptr(), part.data_ptr() + part.nbytes) for part in parts if part.nbytes)
        self.starts, self.ends = np.array([(0, 0), *bounds], np.int64).T

    def hold(self, access: Access) -> np.ndarray:
        """Return for each lane whether all its bytes are in one range."""
        index = np.searchsorted(self.starts, access.addresses, side="right") - 1
        return (index >= 0) & (access.addresses <= self.ends[index] - access.size)


class Memory:
    """Loads and stores that are checked and recorded. ``outputs`` may also be read."""

    def __init__(self, inputs: Iterable[torch.Tensor], outputs: Iterable[torch.Tensor]) -> None:
        self.writable = Ranges(outputs := list(outputs))
        self.readable = Ranges([*inputs, *outputs])
        self.loads: list[Access] = []
        self.stores: list[Access] = []

    def load(self, access: Access, alignment: int) -> np.ndarray:
        """Return uint8 (lanes, size). Raises Fault."""
        host, index = _locate(access, alignment, self.readable, "a load", "tensors")
        self.loads.append(access)
        return host[index]

    def store(self, access: Access, alignment: int, data: np.ndarray) -> None:
        """Write uint8 (lanes, size). Raises Fault."""
        host, index = _locate(access, alignment, self.writable, "a store", "outputs")
        self.stores.append(access)
        host[index] = data

    def traffic(self) -> Traffic:
        return Traffic(
            read=sum(access.units(1) for access in self.loads),
            written=sum(access.units(1) for access in self.stores),
            write_requests=sum(access.units(PIECE) for access in self.stores),
            accesses=sum(len(access.addresses) for access in (*self.loads, *self.stores)),
        )


def _locate(access: Access, alignment: int, allowed: Ranges, kind: str, where: str) -> tuple[np.ndarray, np.ndarray]:
    """Return a view of the host's memory, and the index of each lane's bytes in it."""
    if not allowed.hold(access).all():
        raise Fault(f"{kind} of {access.size} bytes is outside the {where}")
    if (access.addresses % alignment).any():
        raise Fault(f"{kind} of {access.size} bytes is misaligned")
    first, last = int(access.addresses.min()), int(access.addresses.max())
    host = np.frombuffer((ctypes.c_uint8 * (last + access.size - first)).from_address(first), np.uint8)
    return host, (access.addresses - first)[:, None] + np.arange(access.size)
