"""Read checkpoints in PyTorch's distributed format, and refuse those that newer libraries wrote."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import FileSystemReader, LoadPlanner, StorageReader, load
from torch.distributed.checkpoint.metadata import Metadata

from monarch_titan.checkpoints.folder.step_files import read_options
from monarch_titan.errors import ConfigError
from monarch_titan.installation.titan_releases import BY_MINOR
from monarch_titan.runtime import shared_files
from monarch_titan.titan import moved_names

VERSION = "torchtitan_version"
"""The key, recorded with the options, of TorchTitan's minor version. Checkpoints of 0.3 do not have it."""


class CheckpointReader(FileSystemReader):
    """A reader that caches the metadata, which takes longer to read than a tensor if there are many ranks."""

    _cached_metadata: Metadata | None = None

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        """Return the metadata. Raises ConfigError if this torch is too old for it."""
        if self._cached_metadata is None:
            try:
                read = functools.partial(super().read_metadata, *args, **kwargs)
                self._cached_metadata = shared_files.require(Path(self.path, ".metadata"), lambda _: read())
            except ValueError as error:
                # torch 2.15 added a sixth value, the strides, to the pickled properties of a tensor.
                if "too many values to unpack (expected 5" not in str(error):
                    raise
                raise ConfigError(
                    f"torch must be 2.15 or newer, as when the checkpoint {str(self.path)!r} was written, got "
                    f"{torch.__version__}: update torch, or use a checkpoint from before the update."
                ) from error
        return self._cached_metadata


def load_alone(state: dict[str, Any], reader: StorageReader, planner: LoadPlanner | None = None) -> None:
    """Load a state in place, without collectives. Raises CheckpointException."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # about loading in a single process
        load(state, storage_reader=reader, planner=planner, no_dist=True)


def written_by(options: Mapping[str, Any]) -> int:
    """Return the minor version of TorchTitan that wrote a checkpoint with these recorded options."""
    return options.get(VERSION, 3)


def is_of_installed_release(options: Mapping[str, Any]) -> bool:
    return written_by(options) == moved_names.release().minor


def has_installed_layout(options: Mapping[str, Any]) -> bool:
    """Return whether the weights in such a checkpoint have the installed TorchTitan's names and shapes."""
    writer = BY_MINOR.get(written_by(options))
    return writer is not None and writer.weights == moved_names.release().weights


def has_newer_layout(options: Mapping[str, Any]) -> bool:
    return written_by(options) > moved_names.release().minor and not has_installed_layout(options)


def require_exportable_release(checkpoint: Path) -> None:
    """Raise ConfigError if a later TorchTitan wrote a step, whose weights or ``config.toml`` this one cannot read."""
    then = written_by(read_options(checkpoint))
    now = moved_names.release().minor
    if then > now:
        raise ConfigError(f"torchtitan must be 0.{then} to export {str(checkpoint)!r}, got 0.{now}.")


def kept_config(minor: int) -> str:
    """Return the name of the last ``config.toml`` that a release of TorchTitan ran with, in a run that has left it."""
    return f"config-0.{minor}.toml"


def require_version(options: Mapping[str, Any]) -> None:
    """Raise ConfigError if only a newer TorchTitan can load the checkpoint with these recorded options."""
    if has_newer_layout(options):
        then = written_by(options)
        now = moved_names.release().minor
        raise ConfigError(
            f"torchtitan must be 0.{then}, as when the checkpoint was written, got 0.{now}: install TorchTitan "
            f"0.{then}, or set checkpoint.load_step to a step that TorchTitan 0.{now} wrote."
        )
