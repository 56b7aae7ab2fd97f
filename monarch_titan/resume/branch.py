"""Makes the folder of a new run from one step of another, which stays as it is."""

from __future__ import annotations

import dataclasses
import functools
import shutil
from collections.abc import Callable
from pathlib import Path

from monarch_titan.checkpoints.bucket.download import StoredStep, download_step
from monarch_titan.checkpoints.folder.retention import holding
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import (
    CONFIG,
    OPTIONS,
    STEP,
    CheckpointCorrupt,
    is_large,
    manifest_path,
    read_manifest,
    read_manifests,
    read_options,
    step_of,
    verified,
    write_options,
)
from monarch_titan.errors import ConfigError
from monarch_titan.resume.read_only import find_run, own_step
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import link_or_copy, sync_paths, write_atomically
from monarch_titan.stored.options import step_options
from monarch_titan.stored.step import config_of, files_beside_steps, writer_of
from monarch_titan.titan.configuration import stored_options


def branch(source: Path | str, step: int | None, target: Path, say: Callable[[str], None]) -> int:
    """Fill the empty folder ``target`` with a checkpoint and a ``config.toml``. Returns the step.

    Args:
        source: the folder of a run or of one step, or the URL of either.
        step: by default the newest usable one.
        say: gets the lines for the user.

    Raises:
        ConfigError, OSError
    """
    new = RunFolder(target)
    if isinstance(source, str):
        step = _from_bucket(source, step, new, say)
    elif STEP.fullmatch(source.name):
        step = _from_step_folder(source, step, new)
    else:
        step = _from_run(find_run(source), step, new, say)
    config = new.step_dir(new.replicas()[0], step) / CONFIG
    if config.is_file():
        shutil.copyfile(config, new.config)
    return step


def record_parent(new: RunFolder, step: int, parent: str, count_tokens: Callable[[], int | None]) -> None:
    """Give the copied step the record of a new run. Raises OSError.

    Args:
        count_tokens: for a step of an earlier release, which does not know its tokens.
    """
    count_once = functools.cache(count_tokens)
    for step_dir in (new.step_dir(replica, step) for replica in new.replicas()):
        record = RunRecord.of(step_options(step_dir, config_of(step_dir, new)))
        if not (options := read_options(step_dir)):  # the oldest steps have none
            continue
        if record.tokens is None:
            record = dataclasses.replace(record, tokens=count_once())
        write_options(step_dir, options | record.branched(parent, step).as_options())
        if OPTIONS in (manifest := read_manifest(step_dir, 0)).files:
            others = {name: each for name, each in manifest.files.items() if name != OPTIONS}
            manifest.with_files(step_dir, [OPTIONS], others).write(step_dir)


def give_own_address(folder: RunFolder, path: Path) -> None:
    """Make the ``config.toml`` of a branch name ``path`` as its folder, and no bucket. Raises OSError."""
    if folder.config.is_file():
        text = folder.config.read_text(encoding="utf-8-sig")
        # If only the first changed, a start would take that for an edit by the user.
        for file in (folder.config, folder.started_config):
            write_atomically(file, stored_options.for_branch(text, str(path), folder.checkpoint_name))


def _from_bucket(url: str, step: int | None, new: RunFolder, say: Callable[[str], None]) -> int:
    def skip(reason: str) -> None:
        say(f"not used: {reason}")

    def intact_checkpoints(stored: StoredStep) -> dict[int, Path]:
        shutil.rmtree(new.transfers, ignore_errors=True)
        say(stored.announcement(stored.index.parts))
        parts = stored.download(stored.index.parts, new.transfers, lambda *_: True)
        for problem in stored.problems(stored.index.parts):
            skip(problem)
        return parts

    stored, parts = download_step(url, step, intact_checkpoints, skip)
    step = step_of(Path(stored.name).with_suffix(""))
    for replica, step_dir in parts.items():
        new.checkpoints(replica).mkdir(parents=True)
        step_dir.rename(new.step_dir(replica, step))
    shutil.rmtree(new.transfers)
    return step


def _from_step_folder(step_dir: Path, step: int | None, new: RunFolder) -> int:
    if step is not None:
        raise ConfigError(f"--step must be omitted for the folder of one step, got {step}.")
    try:
        verified(step_dir, read=False)
    except CheckpointCorrupt as error:
        raise ConfigError(f"{step_dir} must be a whole checkpoint: {error}.") from error
    copy = new.step_dir(0, step_of(step_dir))
    with holding([step_dir]):
        _copy_checkpoint(step_dir, copy, {})
    dataclasses.replace(read_manifest(copy, 0), replica=writer_of(copy)).write(copy)
    if (run := RunFolder.of_step_dir(step_dir)) is not None:
        _copy_run_files(run, new)
    return step_of(step_dir)


def _from_run(run: RunFolder, step: int | None, new: RunFolder, say: Callable[[str], None]) -> int:
    point = own_step(run, step)
    for line in point.ignored:
        say(f"not used: {line}")
    if not point.step:
        wanted = "" if step is None else f" of step {step}"
        steps = ", ".join(map(str, run.steps())) or "none"
        raise ConfigError(f"RUN_DIR must have a whole checkpoint{wanted}, got '{run.path}': its steps are {steps}.")
    copied: dict[str, Path] = {}
    with holding(point.step_dirs.values()):
        for replica, step_dir in point.step_dirs.items():
            _copy_checkpoint(step_dir, new.step_dir(replica, point.step), copied)
    _copy_run_files(run, new)
    return point.step


def _copy_checkpoint(step_dir: Path, target: Path, copied: dict[str, Path]) -> None:
    """Copy a replica's checkpoint.

    Large files never change, so they are hard-linked: to the source, or to an already copied file with the same hash.
    """
    target.mkdir(parents=True)
    if shared_files.exists(step_dir / OPTIONS):  # in the oldest checkpoints, it was written after the manifests
        _copy(step_dir / OPTIONS, target / OPTIONS)
    for manifest in read_manifests(step_dir):
        for name, (_, sha256) in manifest.files.items():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            if is_large(name):
                shared_files.require(
                    copied.get(sha256, step_dir / name), functools.partial(link_or_copy, target=target / name)
                )
                copied[sha256] = target / name
            else:
                _copy(step_dir / name, target / name)
        _copy(manifest_path(step_dir, manifest.rank), manifest_path(target, manifest.rank))


def _copy(source: Path, target: Path) -> None:
    target.write_bytes(shared_files.require(source, Path.read_bytes))
    sync_paths(target)


def _copy_run_files(run: RunFolder, new: RunFolder) -> None:
    for path in files_beside_steps(run):
        copy = new.path / path.relative_to(run.path)
        copy.parent.mkdir(exist_ok=True)
        _copy(path, copy)
