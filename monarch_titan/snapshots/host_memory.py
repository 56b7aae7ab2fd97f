"""The memory that this process can still get from its host. Importing this module does not load torch."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator
from pathlib import Path

import psutil

CGROUP_FILES = {
    "": ("memory.max", "memory.current", ""),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
"""Controller name in cgroups version 2 and 1 -> file of the limit, file of the usage, prefix in ``memory.stat``."""


def available_bytes() -> int:
    """Return the available memory, within the limits of a job or container."""
    return min([psutil.virtual_memory().available, *cgroup_headroom(Path("/proc/self/cgroup"), Path("/sys/fs/cgroup"))])


def return_free_memory() -> None:
    """Give the host the memory that the allocator has kept, if the C library can."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


def cgroup_headroom(membership: Path, mount: Path) -> Iterator[int]:
    """Yield the unused bytes of each enclosing cgroup that has a limit. The page cache counts as unused."""
    for line in membership.read_text(encoding="utf-8").splitlines() if membership.exists() else ():
        _, controller, name = line.split(":", 2)
        if controller not in CGROUP_FILES:
            continue
        limit, usage, prefix = CGROUP_FILES[controller]
        group = Path(name.lstrip("/"))
        for folder in (mount / controller / each for each in (group, *group.parents)):
            with contextlib.suppress(OSError, ValueError):  # the group is not visible here, or its limit is "max"
                counters = dict(row.split() for row in (folder / "memory.stat").read_text().splitlines())
                cache = sum(int(counters.get(prefix + kind, 0)) for kind in ("active_file", "inactive_file"))
                yield int((folder / limit).read_text()) - int((folder / usage).read_text()) + cache
