"""The rates at which a GPU's state reaches host memory, measured with the memory that snapshots use."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import torch

from monarch_titan.gpu_check import devices
from monarch_titan.store.memory import Memory

KINDS = ("first touch", "pinned", "pageable")
"""A snapshot into new memory, one into memory that is pinned by now, and a copy into a plain tensor."""

_copies: dict[str, Callable[[], object]] = {}
"""Prepared in one call and timed in others, so that the processes of all GPUs can copy at the same time."""


def prepare(index: int) -> int:
    """Allocate the tensors on a GPU, and return their size in bytes."""
    device = devices.select(index)
    memory = Memory(os.memfd_create("check"), [])
    values = torch.zeros(devices.copied_bytes(device), dtype=torch.uint8, device=device)
    (offset,) = memory.allocate([values.nbytes], ())
    plain = torch.zeros(values.nbytes, dtype=torch.uint8)
    _copies["first touch"] = _copies["pinned"] = lambda: memory.write(offset, values)
    _copies["pageable"] = lambda: plain.copy_(values)
    torch.accelerator.synchronize()
    return values.nbytes


def seconds(kind: str) -> float:
    """Return the time of one copy. Ask for the ``KINDS`` in their order."""
    copy = _copies.pop(kind)
    count = 1 if kind == "first touch" else 8
    begin = time.perf_counter()
    for _ in range(count):
        copy()
    torch.accelerator.synchronize()
    return (time.perf_counter() - begin) / count
