"""Choose the checkpoint that a run continues from, and protect the others from being overwritten."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan import titan
from monarch_titan.control.checkpoints import (
    ResumePoint,
    is_model,
    newest,
    newest_worth_keeping,
    set_aside,
    step_folder,
)
from monarch_titan.errors import ConfigError

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def resume_point(config: MonarchTrainer.Config, folder: Path) -> ResumePoint:
    """What a run that is started now goes on from; nothing that is there is written over.

    Raises ConfigError as ``checkpoint_to_resume``, and where there is nothing to go on from but what is worth keeping.
    """
    facts, most = titan.facts(config), config.monarch.max_replicas
    found = checkpoint_to_resume(config, folder)
    steps, folders = facts.steps, checkpoint_folders(config, folder)
    if found.step > steps:
        raise ConfigError(
            f"training.steps must be at least {found.step}, which the run in {folder} has trained, got {steps}: "
            "give more to go on, or another dump_folder to begin anew."
        )
    if not found.step and facts.checkpoints and (kept := newest_worth_keeping(folders)):
        why = f": {found.ignored[0]}" if found.ignored else ""
        raise ConfigError(
            f"dump_folder must hold no checkpoints or one to go on from, got {str(folder)!r}, where a run would begin "
            f"anew and write over {kept.relative_to(folder)}{why}. Give another dump_folder, or remove them."
        )
    if found.step:
        found = _with_changes(found, config, folder, most)
        # Models that were saved alone are results; half a checkpoint, or one of some replicas only, is not.
        asked = facts.load_step != -1
        found.ignored.extend(set_aside(folders, found.step) if asked else set_aside(folders, found.step, is_model))
    return found


def _with_changes(found: ResumePoint, config: MonarchTrainer.Config, folder: Path, most: int | None) -> ResumePoint:
    """``found`` with what follows from options that were changed since; ``most`` is the user's ``max_replicas``.

    Raises ConfigError for those with which it cannot be loaded.
    """
    folders = checkpoint_folders(config, folder)
    then = titan.options_then(folder, [step_folder(folders[replica], found.step) for replica in found.replicas])
    titan.check_changes(then, config)
    lines = titan.change_notes(then, config, found)
    if most not in (None, config.monarch.max_replicas):
        why = f"the data stays divided among {config.monarch.max_replicas}, as when the run began"
        lines.append(f"monarch.max_replicas = {most} is not applied: {why}")
    replicas = found.replicas
    if config.fault_tolerance.semi_sync_method == "none" != then.get("fault_tolerance.semi_sync_method", "none"):
        replicas = replicas[:1]  # averaged gradients keep replicas equal only if their optimizers are: the others heal
    return dataclasses.replace(found, notes=lines, replicas=replicas)


def checkpoint_to_resume(config: MonarchTrainer.Config, folder: Path, began: float | None = None) -> ResumePoint:
    """The checkpoint in the dump folder from which the run goes on; of step 0 when there is none.

    ``checkpoint.load_step`` is where a run begins: once it has written checkpoints since it ``began``, in seconds since
    the epoch, it goes on from the newest of these.

    Raises ConfigError when ``checkpoint.load_step`` cannot be loaded, or was written by others than would load it.
    """
    facts, monarch = titan.facts(config), config.monarch
    if not facts.checkpoints:
        return ResumePoint()
    step = None if facts.load_step == -1 else facts.load_step
    folders = checkpoint_folders(config, folder)[: monarch.num_replicas]
    own = ResumePoint() if step is None or began is None else newest(folders, since=began)
    found = own if own.step else newest(folders, step)
    if step is not None and not found.step:
        raise ConfigError(f"checkpoint.load_step must be a step whose checkpoint is whole, got {step}.")
    if found.saved_ranks == monarch.ranks_per_replica and found.saved_replicas > monarch.shards:
        monarch.max_replicas = found.saved_replicas  # the data stays divided as it was, whoever reads it
    same = (found.saved_replicas, found.saved_ranks) == (monarch.shards, monarch.ranks_per_replica)
    if found.step and not same and facts.loads_data_position:
        raise ConfigError(
            f"the checkpoint of step {found.step} in {folder} was written by {found.saved_replicas} replicas of "
            f"{found.saved_ranks} ranks, whose places in the data others cannot take: give monarch.num_replicas and "
            "monarch.procs_per_host as they were, or read the data from its beginning with "
            "checkpoint.exclude_from_loading = ['dataloader']."
        )
    return found


def checkpoint_folders(config: MonarchTrainer.Config, folder: Path) -> list[Path]:
    """Of all replicas that there can be."""
    name = titan.facts(config).checkpoint_folder
    return [folder / f"replica_{replica}" / name for replica in range(config.monarch.shards)]
