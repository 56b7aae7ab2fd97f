"""The host check: tests all GPUs of this host, and prints one line of JSON. An agent runs it before any trainer."""

from __future__ import annotations

import json
import os
from typing import Any

from monarch_titan.errors import one_line
from monarch_titan.gpu_check import float8_kernels
from monarch_titan.gpu_check.devices import UNUSABLE, experts_fault, measure, measure_all, slow
from monarch_titan.gpu_check.names import gpu_names
from monarch_titan.host.host_check import FLOAT8_COMM, FLOAT8_EXPERTS, KERNELS


def check_host() -> dict[str, Any]:
    """Return the names of this host's GPUs, one message per fault, and warnings by subject. Takes seconds."""
    names = gpu_names()
    measurements, errors = measure_all(len(names), measure, UNUSABLE)
    wrong = [f"GPU {index} cannot be used: {one_line(error)}" for index, error in errors.items()]
    wrong += [f"GPU {index} computes wrong results" for index, gpu in measurements.items() if gpu.wrong]
    still_slow = slow(measurements, UNUSABLE).items()
    wrong += [f"GPU {index} is slow, at {share:.0%} of the others' rate" for index, share in still_slow]
    kernels = os.environ.get(KERNELS, "").split()
    first = min(measurements, default=None)
    if FLOAT8_EXPERTS in kernels and first is not None and (fault := experts_fault(first)):
        wrong.append(f"its GPUs cannot compute FP8 experts: {fault}")
    warnings = {}
    if FLOAT8_COMM in kernels and not wrong:
        if operations := float8_kernels.wrong(first, special=False):
            wrong.append(f"its FP8 kernels differ from the reference (see [float8_comm]): {'; '.join(operations)}")
        elif operations := float8_kernels.wrong(first, special=True):
            warnings["FP8 kernels"] = f"{float8_kernels.SPECIAL_DIFFER}: {'; '.join(operations)}"
    return {"devices": names, "wrong": wrong, "warnings": warnings}


if __name__ == "__main__":
    print(json.dumps(check_host()), flush=True)
