"""Which checkpoints ``checkpoint.keep_latest_k`` deletes. The bucket takes the same rule, ``expired``."""

from __future__ import annotations

import contextlib
import itertools
import logging
import re
import secrets
import time
from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from pathlib import Path

from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.step_files import STEP, is_complete, is_half_written
from monarch_titan.runtime import shared_files

logger = logging.getLogger(__name__)

KEEP = "KEEP"
"""A file that exempts its step's folder from deletion."""

BEFORE_SPIKE = "KEEP.spike"
"""Acts as ``KEEP`` for the last step before a spike. The run removes it when the loss has returned."""

KEPT_IN_BUCKET = "KEEP.uploaded"
"""Shows that ``KEEP`` was uploaded to the bucket. It exempts the step until the bucket's ``KEEP`` is removed too."""

DELETED = ".deleted"
"""Ending of a folder that is being deleted, so that an interrupted deletion leaves no damaged checkpoint."""


HOLD = re.compile(r"KEEP\.until-(\d+)-[0-9a-f]+")
"""Exempts a step while a command reads it. The name has a time, because the command may be killed."""

HOLD_SECONDS = 3 * 24 * 3600


def expired(history: RunHistory, limits: Mapping[int, int], keep: int) -> list[int]:
    """Return the steps that may be deleted so that ``keep`` remain, the oldest first.

    A step stays for good once any start after its own has had a lower limit.

    Args:
        limits: each complete step that is not exempt -> the ``keep_latest_k`` of the start that saved it.
    """

    def counts(step: int) -> bool:
        later = itertools.takewhile(lambda start: start.step >= step, reversed(history.starts))
        return is_limited(limits[step], min([keep, *(start.keep for start in later if start.keep)]))

    return sorted(filter(counts, limits))[:-keep]


def is_limited(saved_with: int, keep: int) -> bool:
    """Return whether the limit ``keep`` applies to a step that was saved with another. 0 means no limit."""
    return 0 < saved_with <= keep


def new_hold() -> str:
    """Return the name of a file that matches ``HOLD``."""
    return f"KEEP.until-{int(time.time()) + HOLD_SECONDS}-{secrets.token_hex(4)}"


def is_held(names: Iterable[str]) -> bool:
    """Return whether a command is reading the step that has these files."""
    return any(int(match[1]) > time.time() for match in map(HOLD.fullmatch, names) if match)


@contextlib.contextmanager
def holding(step_dirs: Iterable[Path]) -> Generator[None]:
    """Exempt steps within the block, where this user may write."""
    holds = [step_dir / new_hold() for step_dir in step_dirs]
    try:
        for hold in holds:
            with contextlib.suppress(OSError):
                hold.touch()
        yield
    finally:
        for hold in holds:
            with contextlib.suppress(OSError):
                hold.unlink()


def _steps(folder: Path) -> dict[int, Path]:
    """Return the entries named ``step-N``, in ascending order."""
    matches = map(STEP.fullmatch, shared_files.names_in(folder))
    return dict(sorted((int(match[1]), folder / match[0]) for match in matches if match))


def _own_steps(folder: Path) -> dict[int, Path]:
    """Return the folders named ``step-N``, in ascending order. A link is not ours."""
    return {step: path for step, path in _steps(folder).items() if not path.is_symlink()}


def marked_steps(folders: Iterable[Path], marker: str) -> dict[int, list[Path]]:
    """Return step -> its folders that have the file ``marker``."""
    steps: dict[int, list[Path]] = {}
    for step, path in (each for folder in folders for each in _steps(folder).items()):
        if shared_files.exists(path / marker):
            steps.setdefault(step, []).append(path)
    return steps


def kept_steps(folders: Collection[Path]) -> dict[int, list[Path]]:
    """Return step -> its folders, for the steps that the user or a spike has exempted."""
    return marked_steps(folders, BEFORE_SPIKE) | marked_steps(folders, KEEP)


@shared_files.without_retries()
def newest_until(folder: Path, last: int) -> int | None:
    """Return the newest complete step up to ``last``; None if there is none, or the folder cannot be read."""
    with contextlib.suppress(OSError):
        return _newest_until(folder, last)
    return None


def _newest_until(folder: Path, last: int) -> int | None:
    steps = reversed(_own_steps(folder).items())
    return next((step for step, path in steps if step <= last and is_complete(path)), None)


def keep_before_spikes(folder: Path, healthy_steps: Iterable[int]) -> None:
    """Exempt the newest checkpoint up to each of these steps, and remove ``BEFORE_SPIKE`` from all others.

    Raises OSError if a step may lack its exemption.
    """
    wanted = {_newest_until(folder, step) for step in healthy_steps}
    for step, path in _own_steps(folder).items():
        if step in wanted:
            (path / BEFORE_SPIKE).touch()
            continue
        with contextlib.suppress(OSError):  # the next save tries again
            if shared_files.exists(path / BEFORE_SPIKE):
                (path / BEFORE_SPIKE).unlink()


def retire(folder: Path, saved: int, keep: int, limit_of: Callable[[int], int], history: RunHistory) -> list[Path]:
    """Rename the checkpoints that the new step ``saved`` replaces, and return all folders that are to be deleted.

    Half-written steps before it go too: their links would keep the files of deleted steps on the disk. A step that
    cannot be read stays, and does not count.

    Args:
        limit_of: returns the ``keep_latest_k`` that a step was saved with, or 0 to exempt it.

    Raises:
        OSError: the folder cannot be listed.
    """
    steps = {step: path for step, path in _own_steps(folder).items() if step < saved}
    limits = {saved: keep}
    unfinished = []
    for step, path in steps.items():
        try:
            if not is_limited(limit := limit_of(step), keep) or _is_marked(path):
                continue
            if is_complete(path):
                limits[step] = limit
            elif is_half_written(path):
                unfinished.append(path)
        except OSError as error:
            logger.warning("step %d is not deleted, because %s", step, error)
    old = [steps[step] for step in expired(history, limits, keep)]
    for path in (*old, *unfinished):
        with contextlib.suppress(OSError):  # the next save tries again
            if not is_held(shared_files.names_in(path)):
                path.rename(path.with_name(path.name + DELETED))
    deleted = (name for name in shared_files.names_in(folder) if name.endswith(DELETED))
    return [folder / name for name in deleted if STEP.fullmatch(name.removesuffix(DELETED))]


def _is_marked(step_dir: Path) -> bool:
    return any(shared_files.exists(step_dir / marker) for marker in (KEEP, BEFORE_SPIKE, KEPT_IN_BUCKET))


def complete_step_dirs(folders: Iterable[Path]) -> list[Path]:
    """Return the replicas' folders of complete steps. Raises OSError."""
    return [path for folder in folders for path in _own_steps(folder).values() if is_complete(path)]
