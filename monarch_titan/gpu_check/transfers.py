"""The rates at which a GPU's state reaches host memory, measured with the memory that snapshots use."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

from monarch_titan import upstream
from monarch_titan.gpu_check import devices
from monarch_titan.snapshots.memory_file import WriterMemory

KINDS = ("first touch", "pinned", "pageable")
"""A snapshot into new memory, one into memory that is pinned by now, and a transfer into a plain tensor."""

_transfers: dict[str, Callable[[], object]] = {}
"""Kind -> its transfer. ``prepare`` and ``seconds`` are separate calls, so that all GPUs can transfer at once."""


def prepare(index: int) -> int:
    """Allocate the tensors on a GPU, and return their size in bytes."""
    device = devices.select(index)
    memory = WriterMemory(upstream.memfd_create("check"), [])
    values = torch.zeros(devices.copied_bytes(device), dtype=torch.uint8, device=device)
    (offset,) = memory.allocate([values.nbytes], ())
    plain = torch.zeros(values.nbytes, dtype=torch.uint8)
    _transfers["first touch"] = _transfers["pinned"] = lambda: memory.write(offset, values)
    _transfers["pageable"] = lambda: plain.copy_(values)
    torch.accelerator.synchronize()
    return values.nbytes


def seconds(kind: str) -> float:
    """Return the time of one transfer. Ask for the ``KINDS`` in their order."""
    transfer = _transfers.pop(kind)
    count = 1 if kind == "first touch" else 8
    begin = time.perf_counter()
    for _ in range(count):
        transfer()
    torch.accelerator.synchronize()
    return (time.perf_counter() - begin) / count
