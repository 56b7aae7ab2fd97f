"""Finds the checkpoint to resume from, for commands that start no run. Takes no lock, and changes nothing."""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable, Generator
from pathlib import Path

from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.checkpoints.bucket.run_bucket import RunBucket
from monarch_titan.checkpoints.folder.announced import AnnouncedCheckpoints
from monarch_titan.checkpoints.folder.history import RunHistory, new_id
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder, local_name
from monarch_titan.checkpoints.folder.step_files import is_borrowed
from monarch_titan.errors import ConfigError
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime.timeouts import BUCKET_PROBE_SECONDS
from monarch_titan.stored.config import read_config
from monarch_titan.titan.configuration import stored_options


def find_run(path: Path) -> RunFolder:
    """Return the run in a folder, for a caller that does not know its ``checkpoint.folder``.

    Uses the checkpoint folder of the run's last start or, if that has no steps, any other that has a saved step.
    """
    stored = read_config(RunFolder(path).config)
    folder = RunFolder(path, local_name(stored_options.checkpoint_location(stored)))
    if not folder.steps() and (name := folder.other_checkpoint_name()):
        return RunFolder(path, name)
    return folder


def own_step(folder: RunFolder, step: int | None) -> ResumePoint:
    """Return a step of a run, by default the newest. Raises ConfigError if another run or TorchTitan saved it."""
    saved = SavedRun(folder)
    saved.open()
    if (point := saved.choose(step)).step:
        saved.require_usable(point)
    if point.step_dir is not None and is_borrowed(point.step_dir):
        raise ConfigError(f"{folder.path} must have a checkpoint of its own, got only TorchTitan's step {point.step}.")
    return point


@contextlib.contextmanager
def look(
    folder: RunFolder, url: str = "", choose: Callable[[SavedRun], ResumePoint] = SavedRun.choose
) -> Generator[ResumePoint]:
    """Yield the checkpoint in a folder or, without one, that in its bucket. Its small files last for the block.

    If the bucket cannot be read, the answer is a new run with a note.
    """
    with look_with_run(folder, url, choose) as (_, point):
        yield point


@contextlib.contextmanager
def look_with_run(
    folder: RunFolder, url: str, choose: Callable[[SavedRun], ResumePoint], *, saves: bool = False
) -> Generator[tuple[SavedRun, ResumePoint]]:
    """As ``look``, with the checkpoints among which it has chosen. ``saves`` is that of the start in question."""
    here = SavedRun(folder, saves=saves)
    here.open()
    own = choose(here)
    if (own.step and own.plain is None) or not url:
        yield here, own
        return
    with tempfile.TemporaryDirectory(prefix="monarch-titan-") as temporary:
        try:
            there = SavedRun(RunFolder(Path(temporary)), Bucket(url).with_timeout(BUCKET_PROBE_SECONDS))
            there.open()
            stored = choose(there)
        except ConfigError as error:
            note = f"this is checked as a new run, because {error.message.rstrip('.')}"
            yield here, own if own.plain else dataclasses.replace(own, notes=[note])
            return
        yield (there, stored) if stored.step or stored.ignored else (here, own)


def require_own_bucket(folder: RunFolder, bucket: Bucket) -> None:
    """Raise ConfigError if a bucket has another run than the folder. It may be out of this host's reach."""
    with contextlib.suppress(OSError):
        remote = RunBucket(bucket.with_timeout(BUCKET_PROBE_SECONDS), folder, new_id(), AnnouncedCheckpoints(folder))
        remote.compare(folder.history() if folder.steps() else RunHistory(), lambda _: None, saves=False)
