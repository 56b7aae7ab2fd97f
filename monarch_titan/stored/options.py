"""A step's ``options.json``, with the entries that the release which wrote it did not record yet."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from packaging.version import Version

from monarch_titan.checkpoints.folder.run_record import RUN_RECORD, OneTimeOptions, RunRecord
from monarch_titan.checkpoints.folder.step_files import (
    CONFIG,
    EOS_OF_MODEL,
    FINGERPRINTS,
    PACKAGE_VERSION,
    STEP,
    read_options,
)
from monarch_titan.options.given import lookup
from monarch_titan.stored.config import read_config

FIRST = "0.1.0"

TABLES_OF_FIRST = ("torchtitan", "optimizer", "lr_scheduler")
OPTIONS_OF_FIRST = (
    *("training.steps", "dataloader.dataset", "dataloader.dataset_path", "dataloader.num_workers"),
    *("fault_tolerance.semi_sync_method", "debug.seed", "checkpoint.initial_load_path"),
)
"""What ``options.json`` had when 84bb2be introduced it."""


def step_options(step_dir: Path, config_file: Path | None = None) -> dict[str, Any]:
    """Return the options that a step was trained with, in today's form. Raises OSError.

    Args:
        config_file: the ``config.toml`` that describes the step. It stands in for a missing ``options.json``.
    """
    options = read_options(step_dir) or _from_config(read_config(config_file))
    base = options.get("torchtitan", {})
    # The version is recorded since 0.3.0, and the tokenization since 0.2.0.
    version = options.get(PACKAGE_VERSION, "0.2.0" if "tokenization" in base else FIRST)
    filled = {
        PACKAGE_VERSION: version,
        EOS_OF_MODEL: base.get("find_boundaries", Version(version) >= Version("0.3.0")),
    }
    if Version(version) < Version("0.2.0"):  # a number stands for a count of documents, and 0 for an unknown one
        filled[FINGERPRINTS] = [options.get("documents") or 0]
    if RUN_RECORD not in options:
        filled |= _record(step_dir, options, read_config(config_file or step_dir / CONFIG)).as_options()
    return filled | options | {"torchtitan": {"tokenization": "torchtitan", "routing": "torchtitan"} | base}


def _record(step_dir: Path, options: dict[str, Any], config: dict[str, Any]) -> RunRecord:
    """Return what a step from before format 5 tells of its run. Its one-time options have acted by then."""
    loading = lookup(config, "checkpoint") or lookup(config, "checkpointer") or {}
    one_time = OneTimeOptions(
        load_step=loading.get("load_step", -1),
        excluded=loading.get("exclude_from_loading", []),
        skip_data=options.get("monarch.skip_data", []),
        schedule=lookup(options, "lr_scheduler") or {},
    )
    match = STEP.fullmatch(step_dir.name)
    return RunRecord(one_time=one_time, tokens=None, sources_since=int(match[1]) if match else 0)


def _from_config(config: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a step of 3c8985f or f89a996, as far as a ``config.toml`` tells them."""
    options: dict[str, Any] = {name: _without_nulls(config.get(name, {})) for name in TABLES_OF_FIRST}
    known = OPTIONS_OF_FIRST if config else ["training.steps"]  # a step that was copied alone has no such file
    options |= {name: _without_nulls(lookup(config, name)) for name in known}
    # A later start may have written the file, with options that the step's release did not have.
    for name in ("tokenization", "routing"):
        options["torchtitan"].pop(name, None)
    return options


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_nulls(item) for name, item in value.items() if item != "null"}
    return None if value == "null" else value
