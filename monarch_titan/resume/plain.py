"""Decides whether a start resumes from a step that TorchTitan has saved without this package."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.choice import ResumePoint, steps_in
from monarch_titan.checkpoints.folder.files import is_model, step_folder, step_of
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.errors import ConfigError
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.files import write_atomically
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

TORCHFT_POSITIONS = "ft-replicat-*"
"""The folders in which TorchTitan's TorchFT trainer keeps the data position of each replica."""


def or_plain(config: MonarchTrainer.Config, saved: SavedRun, own: ResumePoint, wanted: int | None) -> ResumePoint:
    """Return the run's ``own`` checkpoint or else, as torchrun would choose it, TorchTitan's.

    Args:
        wanted: the step that an option names.
    """
    steps = _plain_steps(saved.folder.plain_checkpoints)
    newest = max(steps, default=-1)
    if own.step and (wanted is not None or newest <= own.step):
        return own
    if own.step and not _continues(saved.folder, own.step, newest):
        load_step = installed.option_name("checkpoint.load_step")
        note = f"TorchTitan has saved the later {steps[newest]}: to resume from that, set {load_step} = {newest}"
        return replace(own, notes=[*own.notes, note])
    if not own.step and _has_unusable_steps(saved, own, wanted):
        return own
    folder = steps.get(newest if wanted is None else wanted)
    if folder is not None and not (is_model(folder) and _names_initial_weights(config)):
        return ResumePoint(step=step_of(folder), plain=folder, ignored=own.ignored)
    initial = own if own.step else _whole_initial_state(config, own)
    return initial if wanted in (None, initial.step) else own


def is_of_torchft(step: Path) -> bool:
    """Return whether TorchTitan's TorchFT trainer keeps its replicas' data positions beside a step."""
    return any(step.parent.glob(TORCHFT_POSITIONS))


def note_handed_over(run: RunFolder, step: int) -> None:
    """Record that a step was exported to TorchTitan's folder, and the newest step that is there. Raises OSError."""
    write_atomically(run.handed_over, f"{step} {max(steps_in(run.plain_checkpoints))}")


def _continues(run: RunFolder, own: int, plain: int) -> bool:
    """Return whether TorchTitan has saved its step ``plain`` since the run's step ``own`` was exported for it."""
    match = re.fullmatch(rb"(\d+) (\d+)", shared_files.read_file(run.handed_over) or b"")
    return match is not None and int(match[1]) == own and int(match[2]) < plain


def _plain_steps(folder: Path) -> dict[int, Path]:
    """Return the steps that TorchTitan has completed. It writes the metadata last."""
    folders = {step: step_folder(folder, step) for step in steps_in(folder)}
    return {step: path for step, path in folders.items() if shared_files.exists(path / ".metadata") or is_model(path)}


def _has_unusable_steps(saved: SavedRun, own: ResumePoint, wanted: int | None) -> bool:
    """Return whether the start is about to be refused, because the run has saved steps and cannot load them."""
    if wanted is not None:
        return wanted in saved.folder.steps()  # an export of that step has the same damage, and no checksums
    try:
        saved.require_usable(own)
    except ConfigError:
        return True
    return False


def _names_initial_weights(config: MonarchTrainer.Config) -> bool:
    options = installed.checkpoint_format(config).options
    return bool(options.initial_load_path or options.initial_load_in_hf)


def _whole_initial_state(config: MonarchTrainer.Config, new_run: ResumePoint) -> ResumePoint:
    """Return the step in ``checkpoint.initial_load_path``, if more than its weights are loaded."""
    from monarch_titan.titan.saving.plain_step import StepEntries  # it imports torch

    options = installed.checkpoint_format(config).options
    path = options.initial_load_path
    if not path or options.initial_load_model_only or "train_state" in options.exclude_from_loading:
        return new_run
    if "://" in path:
        note = f"a replica that fails before the first checkpoint may read its data again, because {path} is a URL"
        return replace(new_run, notes=[*new_run.notes, f"{note}: to avoid that, download it"])
    folder = Path(path).absolute()
    try:
        step = StepEntries(folder).step
    except Exception:  # noqa: BLE001 (a damaged file can raise any type; the check of the initial weights reports it)
        return new_run
    return ResumePoint(step=step, plain=folder, ignored=new_run.ignored) if step else new_run
