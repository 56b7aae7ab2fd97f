"""Decides whether a start resumes from a step that TorchTitan has saved without this package."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint, steps_in
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import is_model, step_folder
from monarch_titan.errors import ConfigError
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically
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
    if not own.step:
        return _without_own_step(config, saved, own, steps, wanted)
    if wanted is not None:  # ``own`` is that step
        return own
    return _newer_of_both(config, saved.folder, own, steps)


def _newer_of_both(
    config: MonarchTrainer.Config, run: RunFolder, own: ResumePoint, steps: dict[int, Path]
) -> ResumePoint:
    """Return the run's newest checkpoint, unless TorchTitan has continued the training from it."""
    newest = max(steps, default=-1)
    if newest <= own.step:
        return own
    # A user has left at step 500 with ``export --for-torchtitan``, and torchrun has trained on to 900: we resume there.
    # But TorchTitan's step 900 may also be from before the run, which was started from its step 400 on purpose. Taking
    # the higher number would then drop all that the run has trained.
    if not _continues(run, own.step, newest):
        load_step = "checkpoint.load_step"
        note = f"TorchTitan has saved the later {steps[newest]}: to resume from that, set {load_step} = {newest}"
        return replace(own, notes=[*own.notes, note])
    if _is_passed_over(config, steps[newest]):
        # That step cannot be resumed. Without a note, the run would silently repeat torchrun's steps.
        advice = "to begin with them, name it in checkpoint.initial_load_path of a new run"
        note = f"TorchTitan's later {steps[newest]} has only weights, which are not loaded: {advice}"
        return replace(own, notes=[*own.notes, note])
    return ResumePoint(step=newest, plain=steps[newest], ignored=own.ignored)


def _without_own_step(
    config: MonarchTrainer.Config, saved: SavedRun, new_run: ResumePoint, steps: dict[int, Path], wanted: int | None
) -> ResumePoint:
    """Return TorchTitan's step in the run's folder, or else that of ``initial_load_path``, or else ``new_run``."""
    # The run has saved step 900, but cannot load it. TorchTitan's step 400, from which it began, is still there.
    # Resuming from that would silently lose 500 steps. With ``new_run``, the start is refused and names the damage.
    if _has_unusable_steps(saved, new_run, wanted):
        return new_run
    step = max(steps, default=-1) if wanted is None else wanted
    if step in steps and not _is_passed_over(config, steps[step]):
        return ResumePoint(step=step, plain=steps[step], ignored=new_run.ignored)
    initial = _whole_initial_state(config, new_run)
    # An option asks for step 300, and ``initial_load_path`` has step 400. Loading that would ignore the option. With
    # ``new_run``, the start is refused because the step does not exist.
    if wanted is not None and wanted != initial.step:
        return new_run
    return initial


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
    # A last step in Hugging Face's format has no metadata. If we missed it, a finished job would silently train again.
    folders = {step: step_folder(folder, step) for step in steps_in(folder)}
    return {step: path for step, path in folders.items() if shared_files.exists(path / ".metadata") or is_model(path)}


def _has_unusable_steps(saved: SavedRun, own: ResumePoint, wanted: int | None) -> bool:
    """Return whether the start is about to be refused, because the run has saved steps and cannot load them."""
    if wanted is not None:
        # TorchTitan's folder may have an export of that very step. It has the same damage, and no checksums to show it.
        # But if the run has no such step, the user has named TorchTitan's on purpose, whatever else the run has saved.
        return wanted in saved.folder.steps()
    try:
        saved.require_usable(own)
    except ConfigError:
        return True
    return False


def _is_passed_over(config: MonarchTrainer.Config, step: Path) -> bool:
    """Return whether a step of TorchTitan has only weights, and the options name the weights to begin with.

    TorchTitan's last step is often such an export. A resume from it is refused, with the advice to set
    ``checkpoint.initial_load_path``. If we still chose that step, a user who follows the advice would be refused again.
    """
    options = installed.titan_options(config).checkpoint_options
    return is_model(step) and bool(options.initial_load_path or options.initial_load_in_hf)


def _whole_initial_state(config: MonarchTrainer.Config, new_run: ResumePoint) -> ResumePoint:
    """Return the step in ``checkpoint.initial_load_path``, if more than its weights are loaded."""
    from monarch_titan.titan.saving.plain_step import StepEntries  # it imports torch

    options = installed.titan_options(config).checkpoint_options
    path = options.initial_load_path
    if not path or options.initial_load_model_only or "train_state" in options.exclude_from_loading:
        return new_run
    # We cannot read a URL here, so the controller takes this for a new run, and TorchTitan loads the state in the
    # ranks. The controller then does not know the data position at which the replicas began.
    if "://" in path:
        note = f"a replica that fails before the first checkpoint may read its data again, because {path} is a URL"
        return replace(new_run, notes=[*new_run.notes, f"{note}: to avoid that, download it"])
    folder = Path(path).absolute()
    try:
        step = StepEntries(folder).step
    except Exception:  # noqa: BLE001 (a damaged file can raise any type; the check of the initial weights reports it)
        return new_run
    return ResumePoint(step=step, plain=folder, ignored=new_run.ignored) if step else new_run
