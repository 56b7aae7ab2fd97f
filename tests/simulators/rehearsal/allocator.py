"""Replays a rehearsal's allocations through torch's own allocator, on the stand-in for CUDA.

That allocator keeps freed memory for the stream that has allocated it. It has no expandable segments here, as on AMD.
A call is three numbers: a block, its size and its stream. The size 0 frees the block, and the block 0 is empty_cache.
Streams take no time, so ``record_stream`` delays no reuse.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys

import torch

from tests.simulators import cuda

GRID = 2**28
"""The distance of the sizes that are tried."""


def replay(calls, peak, capacity):
    """Return the figures of ``main``, or None without a CUDA build of torch. ``peak`` is that of the live tensors."""
    if not cuda.is_possible():
        return None
    from tests.simulators.cuda.build import environment

    variables = os.environ | environment(1) | {"PYTORCH_ALLOC_CONF": "expandable_segments:False"}
    variables["STAND_IN_MEMORY"] = str(2**40)
    command = [sys.executable, "-m", __name__, str(calls), str(peak), str(capacity)]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stderr[-6000:]
    return json.loads(done.stdout)


def on_gpu_of(size, calls, streams):
    """Return the allocator's statistics after the calls, or None if it runs out of memory."""
    allocate, free = torch._C._cuda_cudaCachingAllocator_raw_alloc, torch._C._cuda_cudaCachingAllocator_raw_delete
    torch.cuda.set_per_process_memory_fraction(size / 2**40)
    torch.cuda.reset_peak_memory_stats()
    torch.cuda.reset_accumulated_memory_stats()
    blocks = {}
    try:
        for block, length, stream in calls:
            if length:
                blocks[block] = allocate(length, streams[stream])
            elif block:
                free(blocks.pop(block))
            else:
                torch.cuda.empty_cache()
        return torch.cuda.memory_stats()
    except RuntimeError as error:
        if "Can't find cu" not in str(error):  # for its OutOfMemoryError, torch asks the driver about other processes
            raise
        return None
    finally:
        for address in blocks.values():
            free(address)
        torch.cuda.empty_cache()


def main(path, peak, capacity):
    """Print the smallest GPU that fits, and what a GPU of ``capacity`` bytes reserves and how often the host waits."""
    calls = torch.load(path).view(-1, 3).tolist()
    streams = {number: torch.cuda.Stream().cuda_stream for number in {stream for *_, stream in calls}}
    smallest = next(size for size in itertools.count(peak // GRID * GRID, GRID) if on_gpu_of(size, calls, streams))
    figures = {"smallest": smallest, "reserved": None, "waits": None}
    if statistics := on_gpu_of(capacity, calls, streams):
        # The host waits for the GPU whenever the allocator gives its cache back: if it is told to, or runs short.
        waits = statistics["num_alloc_retries"] + sum(not block for block, *_ in calls)
        figures |= {"reserved": statistics["reserved_bytes.all.peak"], "waits": waits}
    print(json.dumps(figures))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
