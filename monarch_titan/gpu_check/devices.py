"""Whether an accelerator computes and copies rightly, and how fast. It is touched: call this in a process for it.

What a host's accelerators are and what is wrong with them, looked at before a replica trains there.

The host program runs this module in a process of its own, which sees all of them and is gone before trainers start. It
prints one line of JSON.
"""

from __future__ import annotations

import contextlib
import functools
import json
import statistics
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch

from monarch_titan import upstream
from monarch_titan.errors import one_line

PRODUCT = 4096
"""Rows and columns of the matrices that are multiplied, where the device is fast enough to show it."""
SMALL_PRODUCT = 512
SMALL_SECONDS = 1e-3
"""A small product that takes longer than this is of a device that a large one would occupy for minutes."""

PRODUCTS = 50
"""That are compared with the right one."""

SLOW = 0.8
"""Share of the others' rate below which an accelerator is called slow, if it stays so."""

UNUSABLE = 0.5
"""Fraction of the median rate below which the host check rejects a GPU."""

RETRIES = 3
"""Extra measurements of a slow GPU, which may only have been busy or cold."""

COPIED = 2**30
"""Bytes, or a sixteenth of the device's memory."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Measured:
    """One accelerator."""

    name: str
    memory: int
    """Bytes."""
    wrong: int
    """Elements of all products that were not as on the host."""
    teraflops: float
    """With bfloat16."""
    gigabytes: float
    """Read and written in a second by a copy inside its memory."""

    def or_better(self, again: Measured) -> Measured:
        """With the rates of another look where these are higher, and the errors of the worse one."""
        rates = {name: max(getattr(self, name), getattr(again, name)) for name in ("teraflops", "gigabytes")}
        return replace(self, wrong=max(self.wrong, again.wrong), **rates)


def measure(index: int) -> Measured:
    """Use the accelerator with this number for a few seconds."""
    device = select(index)
    properties = torch.get_device_module(device.type).get_device_properties(index)
    size = SMALL_PRODUCT
    wrong, seconds = _multiply(device, size)
    if seconds < SMALL_SECONDS:
        size = PRODUCT
        wrong, seconds = _multiply(device, size)
    numbers = torch.zeros(copied_bytes(device), dtype=torch.uint8, device=device)
    target = torch.empty_like(numbers)
    rate = 2 * numbers.nbytes / seconds_of(lambda: target.copy_(numbers), device)
    return Measured(
        name=properties.name,
        memory=properties.total_memory,
        wrong=wrong,
        teraflops=2 * size**3 / seconds / 1e12,
        gigabytes=rate / 1e9,
    )


def measure_all(
    count: int, measure_one: Callable[[int], Measured], limit: float
) -> tuple[dict[int, Measured], dict[int, RuntimeError]]:
    """Measure ``count`` GPUs, and repeat the measurement of each GPU that is slow by ``limit`` (see :func:`slow`).

    Returns the measurements and the errors, both by GPU index. If only a repetition fails, the GPU stays slow.
    """
    found: dict[int, Measured] = {}
    errors: dict[int, RuntimeError] = {}
    for index in range(count):
        try:
            found[index] = measure_one(index)
        except RuntimeError as error:
            errors[index] = error
    for _ in range(RETRIES):
        for index in slow(found, limit):
            with contextlib.suppress(RuntimeError):
                found[index] = found[index].or_better(measure_one(index))
    return found, errors


def slow(found: Mapping[int, Measured], limit: float = SLOW) -> dict[int, float]:
    """Accelerators that compute or copy slower than most of their name -> their share of the others' rate."""
    shares = {}
    for index, one in found.items():
        alike = [other for other in found.values() if other.name == one.name]
        computing = one.teraflops / statistics.median_high(other.teraflops for other in alike)
        copying = one.gigabytes / statistics.median_high(other.gigabytes for other in alike)
        if (share := min(computing, copying)) < limit:
            shares[index] = share
    return shares


def send(source: int, target: int) -> float:
    """Gigabytes a second from one accelerator to another. Raises ValueError where something else arrives."""
    device, other = select(source), torch.device(_kind(), target)
    numel = min(copied_bytes(device), copied_bytes(other)) // 8
    numbers, arrived = torch.arange(numel, device=device), torch.zeros(numel, dtype=torch.int64, device=other)
    seconds = seconds_of(lambda: arrived.copy_(numbers), device, other)
    if wrong := int((arrived != torch.arange(numel, device=other)).sum()):
        raise ValueError(f"{wrong:,} of {numel:,} numbers arrived wrong")
    return numbers.nbytes / seconds / 1e9


def copied_bytes(device: torch.device) -> int:
    """How much is copied to measure a device's memory."""
    properties = torch.get_device_module(device.type).get_device_properties(device)
    return min(COPIED, properties.total_memory // 16)


def seconds_of(call: Callable[[], object], *devices: torch.device) -> float:
    """The least that a call takes on a device, in five batches that are long enough for a clock."""
    _batch(call, 1, devices)  # what is loaded or allocated at first
    count = 1
    while (seconds := _batch(call, count, devices)) < 0.02:
        count *= 2
    return min(seconds, *(_batch(call, count, devices) for _ in range(4))) / count


def _batch(call: Callable[[], object], count: int, devices: tuple[torch.device, ...]) -> float:
    begin = time.perf_counter()
    for _ in range(count):
        call()
    for device in devices:
        torch.accelerator.synchronize(device)
    return time.perf_counter() - begin


def _multiply(device: torch.device, size: int) -> tuple[int, float]:
    """Elements that were wrong, and the seconds of a product."""
    left, right, expected = (matrix.to(device) for matrix in _signs(size))
    product = torch.empty_like(expected)
    wrong = torch.zeros((), dtype=torch.int64, device=device)
    seconds = seconds_of(lambda: torch.mm(left, right, out=product), device)
    for _ in range(PRODUCTS):
        wrong += (torch.mm(left, right, out=product) != expected).sum()
    return int(wrong), seconds


@functools.cache
def _signs(size: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Two matrices of 1 and -1, and their product, all bfloat16.

    A sum of 4,096 signs is even and, but for one in 10^15, at most 512, which bfloat16 holds exactly: one result is
    right, in whatever order a device adds.
    """
    random = torch.Generator().manual_seed(0)
    left, right = (torch.randint(2, (size, size), generator=random) * 2.0 - 1 for _ in range(2))
    return left.bfloat16(), right.bfloat16(), (left @ right).bfloat16()


def select(index: int) -> torch.device:
    """The accelerator with this number, which is the process's current one from now on."""
    torch.accelerator.set_device_index(index)
    return torch.device(_kind(), index)


def _kind() -> str:
    found = torch.accelerator.current_accelerator()
    assert found is not None, "asked on a machine without accelerators"
    return found.type


def examined() -> dict[str, Any]:
    """Names of the accelerators, and a line for each that is not as it should be. It takes some seconds."""
    kind = upstream.accelerator()
    module = None if kind is None else torch.get_device_module(kind)
    names = [] if module is None else [module.get_device_name(index) for index in range(module.device_count())]
    found, errors = measure_all(len(names), measure, UNUSABLE)
    wrong = [f"GPU {index} cannot be used: {one_line(error)}" for index, error in errors.items()]
    wrong += [f"GPU {index} computes wrongly" for index, one in found.items() if one.wrong]
    still_slow = slow(found, UNUSABLE).items()
    wrong += [f"GPU {index} is slow, at {share:.0%} of the others' rate" for index, share in still_slow]
    return {"devices": names, "wrong": wrong}


if __name__ == "__main__":
    print(json.dumps(examined()), flush=True)
