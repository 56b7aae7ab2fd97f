"""Choose the checkpoint that a run continues from, and protect the others from being overwritten."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan import titan
from monarch_titan.config.earlier_starts import keep_checkpoints, keep_first_model
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.folder.checkpoint_files import step_folder
from monarch_titan.control.folder.checkpoints import (
    ResumePoint,
    checkpoint_steps,
    is_model,
    ledger,
    newest,
    newest_unread,
    newest_worth_keeping,
    set_aside,
)
from monarch_titan.control.restart import Checkpoint
from monarch_titan.errors import ConfigError
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def checkpoint_to_continue(config: MonarchTrainer.Config, folder: Path, notes: list[str]) -> ResumePoint:
    """Choose the checkpoint, check the model against it, and add ``notes`` to its own. Raises ConfigError."""
    checkpoint, folders = resume_point(config, folder), checkpoint_folders(config, folder)
    if checkpoint.step:
        titan.check_continued(config, saved := step_folder(folders[checkpoint.replicas[0]], checkpoint.step))
        notes = [*notes, *titan.model_notes(config, saved)]
    keep_first_model(config, checkpoint.step)
    if checkpoint.step:
        checkpoint.notes.extend([*notes, *keep_checkpoints(config, folders)])
    return checkpoint


def resume_point(config: MonarchTrainer.Config, folder: Path) -> ResumePoint:
    """Return the checkpoint to continue from, and set aside later results that the run would overwrite.

    Raises ConfigError in the cases of ``checkpoint_to_resume``, and if the run would start from step 0 and overwrite a
    checkpoint that is worth keeping.
    """
    options, max_replicas = installed.titan_options(config), config.monarch.max_replicas
    point = checkpoint_to_resume(config, folder)
    steps, folders = options.steps, checkpoint_folders(config, folder)
    if point.step > steps:
        raise ConfigError(
            f"training.steps must be at least {point.step}, which the run in {folder} has trained, got {steps}: "
            "raise it to continue, or use another dump_folder to start a new run.",
            option="training.steps",
        )
    if not point.step and options.checkpoints and (kept := newest_worth_keeping(folders)):
        reason = f": {point.ignored[0]}" if point.ignored else ""
        raise ConfigError(
            f"dump_folder must hold no checkpoints or one to continue from, got {str(folder)!r}, where a new run "
            f"would overwrite {kept.relative_to(folder)}{reason}. Use another dump_folder, or remove them.",
            option="dump_folder",
        )
    if point.step:
        point = _with_changes(point, config, folder, max_replicas)
        # Model-only checkpoints are results. Checkpoints that are incomplete, or lack some replicas, are not.
        explicit = options.load_step != -1
        point.ignored.extend(set_aside(folders, point.step) if explicit else set_aside(folders, point.step, is_model))
    return point


def _with_changes(
    point: ResumePoint, config: MonarchTrainer.Config, folder: Path, max_replicas: int | None
) -> ResumePoint:
    """Adapt a resume point to the options that changed since its checkpoint.

    ``max_replicas`` is the value that the user set. Raises ConfigError if a change prevents loading.
    """
    folders = checkpoint_folders(config, folder)
    previous = titan.checkpoint_options(
        folder, [step_folder(folders[replica], point.step) for replica in point.replicas]
    )
    titan.check_changes(previous, config)
    notes = titan.change_notes(previous, config, point)
    if max_replicas not in (None, config.monarch.max_replicas):
        reason = f"the data stays divided among {config.monarch.max_replicas}, as when the run began"
        notes.append(f"monarch.max_replicas = {max_replicas} is not applied: {reason}")
    replicas = point.replicas
    if config.fault_tolerance.semi_sync_method == "none" != previous.get("fault_tolerance.semi_sync_method", "none"):
        replicas = replicas[:1]  # averaging gradients requires equal optimizer states, so the other replicas heal
    return dataclasses.replace(point, notes=notes, replicas=replicas)


def checkpoint_to_resume(config: MonarchTrainer.Config, folder: Path) -> ResumePoint:
    """Return the checkpoint in the dump folder to continue from. Its step is 0 if there is none.

    Raises ConfigError if ``checkpoint.load_step`` cannot be loaded, or if the data positions were saved by a different
    number of replicas or ranks.
    """
    options, monarch = installed.titan_options(config), config.monarch
    if not options.checkpoints:
        return ResumePoint()
    step = None if options.load_step == -1 else options.load_step
    folders = checkpoint_folders(config, folder)[: monarch.num_replicas]
    point = newest(folders, step)
    if step is not None and not point.step:
        raise ConfigError.must("checkpoint.load_step", "be a step with a complete checkpoint", step)
    if point.saved_ranks == monarch.ranks_per_replica and point.saved_replicas > monarch.data_shards:
        monarch.max_replicas = point.saved_replicas  # keep the number of data shards
    same = (point.saved_replicas, point.saved_ranks) == (monarch.data_shards, monarch.ranks_per_replica)
    if point.step and not same and options.loads_data_position:
        raise ConfigError(
            f"the checkpoint of step {point.step} in {folder} was written by {point.saved_replicas} replicas of "
            f"{point.saved_ranks} ranks, whose data positions fit no other layout: set monarch.num_replicas and "
            "monarch.procs_per_host as they were, or read the data from its beginning with "
            "checkpoint.exclude_from_loading = ['dataloader'].",
            related=["monarch.num_replicas", "monarch.procs_per_host", "checkpoint.exclude_from_loading"],
        )
    return point


def checkpoint_folders(config: MonarchTrainer.Config, folder: Path) -> list[Path]:
    """Return the checkpoint folder of every possible replica."""
    name = installed.titan_options(config).checkpoint_folder
    return [folder / f"replica_{replica}" / name for replica in range(config.monarch.data_shards)]


class RunCheckpoints:
    """The checkpoints of a run that has written its ``config.toml``; implements ``control.restart.Checkpoints``.

    Args:
        first: the checkpoint that the run started from.
    """

    def __init__(self, config: MonarchTrainer.Config, folder: Path, first: ResumePoint) -> None:
        self._config, self._folders, self.first = config, checkpoint_folders(config, folder), first
        self._began = (folder / "config.toml").stat().st_mtime  # by the clock of the checkpoints' file system

    async def last_step(self) -> int:
        steps = await run_in_thread(lambda: checkpoint_steps(self._folders, since=self._began))
        return max([self.first.step, *steps])

    async def newest_unread(self) -> Checkpoint:
        point = await run_in_thread(lambda: newest_unread(self._folders, self._began))
        return Checkpoint(step=point.step, outer_step=point.outer_step, replicas=point.replicas)

    async def newest(self) -> Checkpoint:
        return await run_in_thread(self._newest)

    def _newest(self) -> Checkpoint:
        """Return the newest checkpoint of this run, or else its first: ``checkpoint.load_step`` may name an old one."""
        point = newest(self._folders, since=self._began)
        point = point if point.step else self.first
        ledger = self.ledger(point.step)
        return Checkpoint(step=point.step, outer_step=point.outer_step, replicas=point.replicas, ledger=ledger)

    def ledger(self, step: int) -> DataLedger:
        """Return the data positions of a checkpoint, or none if the run starts at the beginning of its data."""
        own = step != self.first.step
        return (
            ledger(self._folders, step)
            if step and (own or installed.titan_options(self._config).loads_data_position)
            else DataLedger()
        )
