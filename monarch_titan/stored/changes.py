"""What trains differently when a run of an earlier release resumes, although its command is the same."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from packaging.version import Version

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.step_files import PACKAGE_VERSION
from monarch_titan.options.given import is_within, lookup
from monarch_titan.stored.config import read_as_written
from monarch_titan.version import VERSION

NEW_DEFAULTS = (
    ("compile", "model.local_compile", "model.local_compile_regions"),
    ("training.disable_cuda_graphs", "training.disable_accelerator_graphs"),
    ("dataloader.text_field",),
    ("validator.dataloader.text_field",),
    ("fault_tolerance.enable",),
    ("fault_tolerance.outer_optimizer.nesterov",),
    ("fault_tolerance.outer_optimizer.ramp_momentum",),
    ("fault_tolerance.outer_state",),
    ("fault_tolerance.process_group",),
    ("fault_tolerance.process_group_timeout_ms",),
    ("fault_tolerance.sync_frozen_parameters",),
    ("monarch.missed_steps",),
    ("monarch.recovery.copy_interval",),
    ("monarch.recovery.max_window_factor",),
    ("monarch.recovery.outliers",),
    ("monarch.save_inner_optimizer",),
)
"""Options whose default, or whose value in a recipe, differs between releases, each under all of its names."""

BEFORE_THEIR_OPTION = {
    "fault_tolerance.outer_optimizer.ramp_momentum": False,
    "fault_tolerance.sync_frozen_parameters": True,
    "monarch.missed_steps": "drop",
    "monarch.recovery.max_window_factor": 0.0,
    "monarch.recovery.outliers": "report",
    "monarch.save_inner_optimizer": "each",
}
"""The values that describe a run whose ``config.toml`` is older than the option."""


def _has_muon(config: dict[str, Any]) -> bool:
    return lookup(config, "torchtitan.optimizer") == "muon"


def _has_peers(config: dict[str, Any]) -> bool:
    return bool(lookup(config, "fault_tolerance.enable"))


def _has_windows(config: dict[str, Any]) -> bool:
    return _has_peers(config) and lookup(config, "fault_tolerance.semi_sync_method") != "none"


def _orthogonalizes(config: dict[str, Any]) -> bool:
    return bool(lookup(config, "fault_tolerance.outer_optimizer.orthogonalize"))


def _validates_on_files(config: dict[str, Any]) -> bool:
    is_local = lookup(config, "validator.dataloader.dataset") == "local_text"
    return is_local and bool(lookup(config, "validator.enable", True))


@dataclass(frozen=True, slots=True)
class _Behaviour:
    """A behaviour that no option selects."""

    words: str
    since: str
    applies: Callable[[dict[str, Any]], bool]
    """Whether it concerns a run with the tables of this ``config.toml``."""
    switch: str = ""
    """The option with which a run could keep the earlier behaviour until 0.7.0."""


BEHAVIOURS = (
    _Behaviour("validation skips cards and metadata", "0.2.0", _validates_on_files, "monarch.filter_validation_files"),
    _Behaviour("Muon uses float32 on a CPU without bfloat16", "0.3.0", _has_muon, "torchtitan.muon_dtype"),
    _Behaviour("Muon splits a fused QKV projection", "0.3.0", _has_muon, "torchtitan.muon_split_qkv"),
    _Behaviour("outer steps stay at multiples of the window", "0.3.0", _has_windows, "fault_tolerance.align_windows"),
    _Behaviour("replicas are weighed by their loss tokens", "0.3.0", _has_peers, "fault_tolerance.weigh_by_tokens"),
    _Behaviour("each replica has its own random numbers", "0.3.0", _has_peers, "fault_tolerance.seed_per_replica"),
    _Behaviour("orthogonalize keeps the progress of its window", "0.7.0", _orthogonalizes),
)

SWITCHED_OFF = (False, "bfloat16")


def earlier_release(point: ResumePoint) -> str:
    """Return the version that has saved a checkpoint, if that is older than this one; else an empty string."""
    version = point.options.get(PACKAGE_VERSION, VERSION)
    return version if Version(version) < Version(VERSION) else ""


def has_new_default(option: str, chosen: Collection[str] = ()) -> bool:
    """Return whether an upgrade may have changed an option, which is not so if the user has set it among ``chosen``."""
    names = next((names for names in NEW_DEFAULTS if any(is_within(option, name) for name in names)), ())
    return bool(names) and not any(is_within(each, name) for each in chosen for name in names)


def new_behaviours(point: ResumePoint, config: dict[str, Any]) -> list[str]:
    """Describe the behaviours that a start with the tables ``config`` has, and that its checkpoint had not."""
    version = Version(point.options[PACKAGE_VERSION])
    written = read_as_written(point.config_file)
    return [
        each.words
        for each in BEHAVIOURS
        if each.applies(config)
        and (version < Version(each.since) or (each.switch and lookup(written, each.switch) in SWITCHED_OFF))
    ]
