"""Refuses a run's folder on a mounted bucket, where a file that is written may not be stored yet."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

MOUNTED_BUCKETS = ("fuse.rclone", "fuse.gcsfuse", "fuse.s3fs", "fuse.goofys", "fuse.geesefs")
"""Their types in ``/proc/mounts``."""


def check_mount(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError if the hosts of a cluster would save their checkpoints to a mounted bucket."""
    if config.monarch.scheduler == "local" or not installed.titan_options(config).checkpoints:
        return
    if (kind := _file_system_of(Path(config.dump_folder))) in MOUNTED_BUCKETS:
        cause = (
            f"on a mounted bucket ({kind}), a saved checkpoint may not be stored yet, and hosts do not see each "
            f"other's files in time. Choose another folder, and give the bucket's URL as checkpoint.folder."
        )
        raise ConfigError.must("dump_folder", "be on a shared file system", repr(config.dump_folder), cause=cause)


def _file_system_of(path: Path) -> str:
    """Return the type of the file system that holds a path; empty if that is unknown."""
    with contextlib.suppress(OSError):
        # A later mount hides an earlier one at the same point.
        kinds = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
        resolved = path.resolve()
        return next((kinds[each] for each in (resolved, *resolved.parents) if each in kinds), "")
    return ""
