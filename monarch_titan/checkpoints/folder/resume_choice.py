"""Selects the checkpoint that a run resumes from: the newest step that is intact in any replica's folder."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import (
    DATA_LAYOUT,
    STEP,
    CheckpointCorrupt,
    RankManifest,
    has_manifest,
    is_half_written,
    is_model,
    read_manifest,
    read_options,
    step_folder,
    verified,
)
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import link_folder, sync_paths

ASIDE = re.compile(r"_aside_\d+$")
"""Suffix of the folders that ``set_aside`` creates."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ResumePoint:
    """The checkpoint that a start of the run resumes from."""

    step: int = 0
    """Step of the checkpoint; 0 if there is none and training starts from scratch."""
    outer_step: int = 0
    replicas: list[int] = field(default_factory=list)
    """Replicas whose checkpoint is intact. The others heal from them."""
    heirs: tuple[int, ...] = ()
    """Those of ``replicas`` that load the checkpoint of another."""
    step_dirs: dict[int, Path] = field(default_factory=dict, compare=False)
    """Replica -> its folder of the step, for each replica whose checkpoint is intact."""
    plain: Path | None = None
    """The folder of the step, if TorchTitan has saved it. Replicas get their folders when the start has checked it."""
    start: str = ""
    """The id of the start that saved it; empty before format 4."""
    options: dict[str, Any] = field(default_factory=dict, compare=False, repr=False)
    """The options that it was trained with, by full name; empty if TorchTitan has saved it."""
    config_file: Path | None = None
    """The ``config.toml`` that describes the step, if there is one."""
    saved_replicas: int = 0
    """``monarch.max_replicas`` when the checkpoint was written."""
    saved_ranks: int = 0
    saved_members: int = 0
    """Number of replicas present when the checkpoint was written; 0 if unknown."""
    within_window: bool = False
    data_layout: int = 0
    """How often the run had resharded its data by then."""
    readers: list[dict[str, Any]] | None = field(default=None, repr=False)
    """If this start reshards the data: the state of the dataset in each process that has read it."""
    ignored: list[str] = field(default_factory=list)
    """Reasons for skipping newer checkpoints, one line each."""
    notes: list[str] = field(default_factory=list)
    """Effects of options changed since the checkpoint was written, one line each."""

    @property
    def record(self) -> RunRecord:
        """What had happened to the run by then."""
        return RunRecord.of(self.options)

    @property
    def planned_step(self) -> int:
        """How many of ``training.steps`` it has. Its number is higher if the run has added steps for missed ones."""
        return self.step - self.record.make_up.added

    @property
    def step_dir(self) -> Path | None:
        """Any one folder of ``step_dirs``, for reading the files that all replicas have; None for a new run."""
        return next(iter(self.step_dirs.values()), None)


NEW_RUN = ResumePoint()
"""The resume point of a run that starts from scratch."""


def newest(
    folders: Sequence[Path],
    step: int | None = None,
    manifests_of: Callable[[Path], list[RankManifest]] | None = None,
) -> ResumePoint:
    """Return the newest step of which any replica has an intact checkpoint, or step 0.

    One replica's checkpoint is enough, because each holds the whole state of the run.

    Args:
        folders: checkpoint folders of all replicas, in order; they need not exist.
        step: consider only this step.
        manifests_of: returns the manifests in a step's folder or raises CheckpointCorrupt. The default judges each
            file by its size.
    """
    steps = sorted(set().union(*map(steps_in, folders)), reverse=True)
    if step is not None:
        steps = [saved for saved in steps if saved == step]
    ignored: list[str] = []
    manifests_of = manifests_of or functools.partial(verified, read=False)
    points = (_intact_checkpoint(folders, candidate, ignored, manifests_of) for candidate in steps)
    if (point := next(filter(None, points), None)) is None:
        return ResumePoint(ignored=ignored)
    # A replica that has saved alone may have trained past the step at which its peers ended the window and committed.
    if point.within_window:
        later = (each for each in steps if each < point.step and _outer_step(folders, each) > point.outer_step)
        reason = f"step-{point.step}: saved without an outer step that other replicas have committed"
        points = (_intact_checkpoint(folders, candidate, [*ignored, reason], manifests_of) for candidate in later)
        return next(filter(None, points), point)
    return point


def _outer_step(folders: Sequence[Path], step: int) -> int:
    """Return the highest outer step that any replica's checkpoint of a step claims to have."""
    highest = 0
    for folder in folders:
        with contextlib.suppress(CheckpointCorrupt):
            highest = max(highest, read_manifest(step_folder(folder, step), 0).outer_step)
    return highest


def newest_step_dir(
    folders: Sequence[Path], step: int | None = None, check: Callable[[Path], object] = verified
) -> tuple[Path | None, list[str]]:
    """Return one replica's folder of the step that ``newest`` selects, and the reasons for skipping newer steps.

    Only that replica's files are read, because all replicas hold the same weights. Steps within a window, where
    they do not, are skipped.

    Args:
        check: verifies the files that the caller needs, or raises CheckpointCorrupt.
    """
    corrupt: dict[Path, CheckpointCorrupt] = {}

    def manifests_of(step_dir: Path) -> list[RankManifest]:
        if step_dir in corrupt:
            raise corrupt[step_dir]
        manifests = verified(step_dir, read=False)
        if manifests[0].within_window:
            raise CheckpointCorrupt("it was saved within a window; resume the run to average the replicas")
        return manifests

    while (point := newest(folders, step, manifests_of=manifests_of)).step:
        step_dir = step_folder(folders[point.replicas[0]], point.step)
        try:
            check(step_dir)
        except CheckpointCorrupt as error:
            corrupt[step_dir] = error
        else:
            return step_dir, point.ignored
    return None, point.ignored


def _intact_checkpoint(
    folders: Sequence[Path], step: int, ignored: list[str], manifests_of: Callable[[Path], list[RankManifest]]
) -> ResumePoint | None:
    """Return the replicas' intact checkpoints of one step. Appends a line to ``ignored`` for each unusable one."""
    groups: dict[tuple[tuple[int, str], ...], dict[int, RankManifest]] = {}
    for replica, folder in enumerate(folders):
        step_dir = step_folder(folder, step)
        if not (shared_files.exists(step_dir) and step_dir.is_dir()):
            continue
        try:
            manifests = manifests_of(step_dir)
        except CheckpointCorrupt as error:
            ignored.append(f"{folder.parent.name}/{folder.name}/{step_dir.name}: {error}")
            continue
        groups.setdefault(tuple((manifest.outer_step, manifest.state) for manifest in manifests), {})[replica] = (
            manifests[0]
        )
    if not groups:
        return None
    # Checkpoints of one run are equal, unless a replica has saved without the outer step that its peers committed.
    state = max(groups, key=lambda state: (state[0][0], len(groups[state])))
    for replica, other in sorted((replica, each) for each in groups.keys() - {state} for replica in groups[each]):
        reason = "a different run" if other[0][0] == state[0][0] else "an earlier outer step"
        folder = folders[replica]
        ignored.append(f"{folder.parent.name}/{folder.name}/step-{step}: from {reason} than the other replicas")
    manifest = next(iter(groups[state].values()))
    step_dirs = {replica: step_folder(folders[replica], step) for replica in groups[state]}
    options = next(filter(None, map(read_options, step_dirs.values())), {})
    return ResumePoint(
        step=step,
        outer_step=manifest.outer_step,
        replicas=list(step_dirs),
        step_dirs=step_dirs,
        start=manifest.start,
        options=options,
        saved_replicas=manifest.replicas,
        saved_ranks=manifest.ranks,
        saved_members=manifest.members,
        within_window=manifest.within_window,
        data_layout=options.get(DATA_LAYOUT, 0),
        ignored=list(ignored),
    )


def newest_worth_keeping(folders: Sequence[Path]) -> Path | None:
    """Return the newest step with training results that a run starting from scratch would overwrite, if any.

    Full checkpoints that were once complete and weights-only checkpoints count. Half-written ones do not.
    """
    steps = [(step, step_folder(folder, step)) for folder in folders for step in steps_in(folder)]
    return next(
        (step_dir for _, step_dir in sorted(steps, reverse=True) if has_manifest(step_dir) or is_model(step_dir)), None
    )


def set_aside(folders: Sequence[Path], step: int) -> list[str]:
    """Move the steps after ``step`` aside before a run resumes from it. Returns one message per folder.

    They belong to a history that the run leaves. In place, they would be overwritten, or loaded by a later start.
    Half-written steps stay, because they can never be loaded.
    """
    messages = []
    for folder in folders:
        newer = [step_folder(folder, saved) for saved in sorted(steps_in(folder)) if saved > step]
        if newer := [step_dir for step_dir in newer if not is_half_written(step_dir)]:
            steps = ", ".join(step_dir.name for step_dir in newer)
            aside = move_aside(newer)
            messages.append(f"{folder.parent.name}/{folder.name}: {steps}, newer than step {step}, now in {aside.name}")
    return messages


def move_aside(step_dirs: Sequence[Path]) -> Path:
    """Move steps of one replica into a new folder beside theirs, and return that."""
    folder = step_dirs[0].parent
    names = (folder.with_name(f"{folder.name}_aside_{number}") for number in itertools.count(1))
    aside = next(path for path in names if not shared_files.exists(path))
    aside.mkdir()
    for step_dir in step_dirs:
        step_dir.rename(aside / step_dir.name)
    sync_paths(folder)
    return aside


def replicas_to_load(folders: Sequence[Path], point: ResumePoint, replicas: Collection[int]) -> list[int]:
    """Return the ids of the replicas whose checkpoints ``replicas`` load.

    These are the members of ``replicas`` that wrote their own checkpoint, or else any one replica that has the step.
    """
    holders = [replica for replica in point.replicas if replica in replicas]
    writers = [replica for replica in holders if writer(folders, replica, point.step) == replica]
    return writers or (holders or point.replicas)[:1]


def for_replicas(
    folders: Sequence[Path], point: ResumePoint, replicas: Collection[int], *, all_load: bool = False
) -> ResumePoint:
    """Return a checkpoint with only those of ``replicas`` that load it. Raises OSError.

    If none of ``replicas`` has the step in its folder, the first of them gets links to another replica's files.

    Args:
        all_load: each without a folder for the step gets such links, so that it trains from the first step on.
    """
    if not (point.step and replicas):
        return point
    holders = replicas_to_load(folders, point, replicas)
    loaders = [each for each in holders if each in replicas]
    written_by = {each: writer(folders, each, point.step) for each in point.step_dirs}
    if all_load and not point.within_window:  # within a window, the peers may be reading their shards
        absent = (each for each in replicas if not shared_files.exists(step_folder(folders[each], point.step)))
        linked = (each for each in replicas if written_by.get(each, each) != each)
        loaders = sorted({*loaders, *absent, *linked})
    loaders = loaders or [min(replicas)]
    source = step_folder(folders[holders[0]], point.step)
    step_dirs = dict(point.step_dirs)
    notes = list(point.notes)
    for heir in (each for each in loaders if each not in point.step_dirs):
        target = step_dirs[heir] = step_folder(folders[heir], point.step)
        notes.append(f"replica {heir} loads the checkpoint of replica {holders[0]}")
        if shared_files.exists(target) and not is_half_written(target):
            notes[-1] += f"; its own {target.name} is now in {move_aside([target]).name}"
        # A manifest that names no writer would pass for the heir's own.
        manifest = dataclasses.replace(read_manifest(source, 0), replica=written_by[holders[0]])
        link_folder(source, target, finish=manifest.write)
    heirs = tuple(each for each in loaders if written_by.get(each) != each)
    return dataclasses.replace(point, replicas=loaders, heirs=heirs, step_dirs=step_dirs, notes=notes)


def writer(folders: Sequence[Path], replica: int, step: int) -> int:
    """Return the replica that wrote the checkpoint in a replica's folder. Raises CheckpointCorrupt."""
    named = read_manifest(step_folder(folders[replica], step), 0).replica
    return replica if named is None else named


def checkpoint_steps(folders: Iterable[Path]) -> list[int]:
    """Return all steps for which any replica has saved a full checkpoint, without verifying them."""
    return sorted({step for folder in folders for step in steps_in(folder) if has_manifest(step_folder(folder, step))})


def steps_in(folder: Path) -> set[int]:
    """Return the steps that have an entry in a replica's folder of checkpoints, complete or not."""
    return {int(match[1]) for name in shared_files.names_in(folder) if (match := STEP.fullmatch(name))}
