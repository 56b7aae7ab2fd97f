"""The faults of each ROCm version that concern a run, and what this package does about them.

They are known from AMD's and PyTorch's trackers. ``tests/simulators/cuda`` gives NCCL and torch each of these
behaviours.
"""

from __future__ import annotations

import importlib.util
import re
import runpy
import sys
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True, slots=True)
class RocmFault:
    """A fault of the ROCm versions before ``fixed_in``."""

    fixed_in: tuple[int, int]
    effect: str
    workaround: str
    source: str

    def describe(self) -> str:
        """Return one sentence without its full stop."""
        major, minor = self.fixed_in
        return f"before ROCm {major}.{minor}, {self.effect}, so {self.workaround}"


ROCM_FAULTS = {
    "no revoke": RocmFault(
        fixed_in=(7, 14),
        effect="RCCL cannot interrupt a collective that waits for a peer to connect",
        workaround="each quorum opens all its connections before its first all-reduce",
        source="https://github.com/pytorch/pytorch/pull/194774",
    ),
    "blocking connect": RocmFault(
        fixed_in=(10, 1),
        effect="RCCL can wait without a timeout for a member that never connects",
        workaround="the rank abandons that thread after fault_tolerance.process_group_timeout_ms",
        source="https://github.com/ROCm/rocm-systems/pull/10796",
    ),
}


def rocm_version() -> str | None:
    """Return the ROCm version of the installed torch, or None for another build. It does not import torch."""
    if (module := sys.modules.get("torch.version")) is not None:
        build = vars(module)
    elif (spec := importlib.util.find_spec("torch")) and spec.origin:
        build = runpy.run_path(str(Path(spec.origin).with_name("version.py")))
    else:
        return None
    return build.get("rocm") or build.get("hip")  # HIP has its own numbers from ROCm 10 on


def rocm_faults() -> dict[str, RocmFault]:
    """Return the entries of ``ROCM_FAULTS`` that apply to the installed torch."""
    if (version := rocm_version()) is None:
        return {}
    release = tuple(map(int, re.findall(r"\d+", version)[:2]))
    return {name: fault for name, fault in ROCM_FAULTS.items() if release < fault.fixed_in}
