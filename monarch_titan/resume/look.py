"""Finds the checkpoint to resume from, for commands that start no run. Takes no lock, and changes nothing."""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable, Generator
from pathlib import Path

from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.checkpoints.folder.choice import ResumePoint
from monarch_titan.checkpoints.folder.files import is_borrowed
from monarch_titan.checkpoints.folder.run_folder import RunFolder, local_name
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
    saved = SavedRun(folder)
    saved.open()
    if (point := choose(saved)).step:
        try:
            saved.require_usable(point)
        except ConfigError as error:
            point = dataclasses.replace(point, notes=[f"train refuses this, because {error.message.rstrip('.')}"])
    if (point.step and point.plain is None) or not url:
        yield point
        return
    here = point
    with tempfile.TemporaryDirectory(prefix="monarch-titan-") as temporary:
        try:
            saved = SavedRun(RunFolder(Path(temporary)), Bucket(url).with_timeout(BUCKET_PROBE_SECONDS))
            saved.open()
            point = choose(saved)
        except ConfigError as error:
            point = ResumePoint(notes=[f"this is checked as a new run, because {error.message.rstrip('.')}"])
        yield point if point.step or here.plain is None else here
