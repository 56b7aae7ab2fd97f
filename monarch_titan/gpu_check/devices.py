"""Correctness and speed tests of GPUs. They initialize the GPU, so run them in a separate process."""

from __future__ import annotations

import contextlib
import functools
import statistics
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import torch

from monarch_titan import upstream
from monarch_titan.errors import one_line

PRODUCT = 4096
"""Matrix size for the multiplication test; slow devices use ``SMALL_PRODUCT``."""
SMALL_PRODUCT = 512
SMALL_SECONDS = 1e-3
"""If a small product takes longer than this, the large ones would take minutes and are skipped."""

PRODUCTS = 50
"""Number of products that are compared with the expected result."""

SLOW = 0.8
"""Fraction of the median rate below which ``monarch-titan check`` reports a GPU as slow."""

UNUSABLE = 0.5
"""Fraction of the median rate below which the host check rejects a GPU."""

RETRIES = 3
"""Extra measurements of a slow GPU, which may only have been busy or cold."""

COPIED = 2**30
"""Maximum size of the copy test, in bytes."""


@dataclass(frozen=True, kw_only=True, slots=True)
class GpuMeasurement:
    """The measurements of one GPU. The field names are keys of the JSON report."""

    name: str
    memory: int
    """Total memory in bytes."""
    wrong: int
    """Number of elements, over all products, that differ from the CPU's result."""
    teraflops: float
    """Matrix multiplication rate in bfloat16."""
    gigabytes: float
    """Memory bandwidth of memcpy in GB/s, counting reads and writes."""

    def merge(self, again: GpuMeasurement) -> GpuMeasurement:
        """Combine two measurements, keeping the higher rates and the higher error count."""
        rates = {name: max(getattr(self, name), getattr(again, name)) for name in ("teraflops", "gigabytes")}
        return replace(self, wrong=max(self.wrong, again.wrong), **rates)


def measure(index: int) -> GpuMeasurement:
    """Measure the GPU with this index. Takes a few seconds."""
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
    return GpuMeasurement(
        name=properties.name,
        memory=properties.total_memory,
        wrong=wrong,
        teraflops=2 * size**3 / seconds / 1e12,
        gigabytes=rate / 1e9,
    )


def measure_all(
    count: int, measure_one: Callable[[int], GpuMeasurement], limit: float
) -> tuple[dict[int, GpuMeasurement], dict[int, RuntimeError]]:
    """Measure ``count`` GPUs, and repeat the measurement of each GPU that is slow by ``limit`` (see :func:`slow`).

    Returns the measurements and the errors, both by GPU index. If only a repetition fails, the GPU stays slow.
    """
    measurements: dict[int, GpuMeasurement] = {}
    errors: dict[int, RuntimeError] = {}
    for index in range(count):
        try:
            measurements[index] = measure_one(index)
        except RuntimeError as error:
            errors[index] = error
    for _ in range(RETRIES):
        for index in slow(measurements, limit):
            with contextlib.suppress(RuntimeError):
                measurements[index] = measurements[index].merge(measure_one(index))
    return measurements, errors


def slow(measurements: Mapping[int, GpuMeasurement], limit: float = SLOW) -> dict[int, float]:
    """Return index -> relative rate for GPUs that compute or copy below ``limit`` times their model's median."""
    shares = {}
    for index, gpu in measurements.items():
        same_model = [other for other in measurements.values() if other.name == gpu.name]
        computing = gpu.teraflops / statistics.median_high(other.teraflops for other in same_model)
        copying = gpu.gigabytes / statistics.median_high(other.gigabytes for other in same_model)
        if (share := min(computing, copying)) < limit:
            shares[index] = share
    return shares


def send(source: int, target: int) -> float:
    """Measure the link between two GPUs in GB/s. Raises ValueError if the data arrives corrupted."""
    device = select(source)
    other = torch.device(_device_type(), target)
    numel = min(copied_bytes(device), copied_bytes(other)) // 8
    numbers = torch.arange(numel, device=device)
    arrived = torch.zeros(numel, dtype=torch.int64, device=other)
    seconds = seconds_of(lambda: arrived.copy_(numbers), device, other)
    if wrong := int((arrived != torch.arange(numel, device=other)).sum()):
        raise ValueError(f"{wrong:,} of {numel:,} values arrived corrupted")
    return numbers.nbytes / seconds / 1e9


def copied_bytes(device: torch.device) -> int:
    """Return the size of the copy test: at most a sixteenth of the GPU's memory."""
    properties = torch.get_device_module(device.type).get_device_properties(device)
    return min(COPIED, properties.total_memory // 16)


def seconds_of(call: Callable[[], object], *devices: torch.device) -> float:
    """Return the seconds per call in the fastest of five batches, each long enough to time."""
    _batch(call, 1, devices)  # warm-up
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
    """Return the number of wrong elements and the seconds per product."""
    left, right, expected = (matrix.to(device) for matrix in _signs(size))
    product = torch.empty_like(expected)
    wrong = torch.zeros((), dtype=torch.int64, device=device)
    seconds = seconds_of(lambda: torch.mm(left, right, out=product), device)
    for _ in range(PRODUCTS):
        wrong += (torch.mm(left, right, out=product) != expected).sum()
    return int(wrong), seconds


@functools.cache
def _signs(size: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return two matrices of 1 and -1 and their product, all bfloat16.

    A sum of 4,096 signs is even and, except with probability 10^-15, at most 512 in magnitude. bfloat16 holds it
    exactly, so the result does not depend on the order of summation.
    """
    random = torch.Generator().manual_seed(0)
    left, right = (torch.randint(2, (size, size), generator=random) * 2.0 - 1 for _ in range(2))
    return left.bfloat16(), right.bfloat16(), (left @ right).bfloat16()


def select(index: int) -> torch.device:
    """Make the GPU with this index current and return it."""
    torch.accelerator.set_device_index(index)
    return torch.device(_device_type(), index)


def _device_type() -> str:
    device = torch.accelerator.current_accelerator()
    assert device is not None, "this host has no GPU"
    return device.type


def experts_fault(index: int) -> str:
    """Return the reason why this GPU cannot compute FP8 experts, or "". Torch needs a build option for it on ROCm."""
    device = select(index)
    name = getattr(torch.get_device_module(device.type).get_device_properties(index), "gcnArchName", "")
    dtype = torch.float8_e4m3fnuz if name.startswith("gfx942") else torch.float8_e4m3fn
    rows, weights = (torch.ones(shape, device=device).to(dtype) for shape in ((32, 128), (2, 128, 128)))
    try:
        product = upstream.scaled_grouped_mm(rows, weights.mT, [16, 32])
    except RuntimeError as error:
        return one_line(error).partition(". ")[0]
    return "" if bool((product == 128).all()) else "their product is wrong"
