"""Finds the checkpoint that a configuration resumes from. This module loads neither torch nor TorchTitan."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.options.given import SourcedValue, leaves
from monarch_titan.resume.plain import or_plain
from monarch_titan.resume.read_only import find_run, look, look_with_run, require_own_bucket
from monarch_titan.resume.run import SavedRun
from monarch_titan.titan import installed
from monarch_titan.titan.configuration import names

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def run_folder(config: MonarchTrainer.Config) -> RunFolder:
    """Return the folder of a configuration's run."""
    return RunFolder(Path(config.dump_folder).absolute(), installed.titan_options(config).checkpoint_folder)


def saved_run(config: MonarchTrainer.Config) -> SavedRun:
    """Return the owner of the checkpoints for one start. Raises ConfigError for a wrong URL."""
    options = installed.titan_options(config)
    bucket = Bucket(options.bucket, "checkpoint.folder") if options.bucket else None
    return SavedRun(run_folder(config), bucket, saves=options.checkpoints and not options.load_only)


def choose(config: MonarchTrainer.Config, saved: SavedRun) -> ResumePoint:
    """Return the checkpoint that the options name, by default the newest. Its step is 0 if there is none."""
    options = installed.titan_options(config)
    if not options.checkpoints:
        return NEW_RUN

    def of_step(step: int | None) -> ResumePoint:
        return or_plain(config, saved, saved.choose(step), step)

    load_step = None if options.load_step == -1 else options.load_step
    # The run was rolled back to step 100, and has saved step 150 since. The next queued job resumes from 150.
    if load_step is not None and not options.load_only and saved.choose().record.one_time.load_step == load_step:
        load_step = None
    point = of_step(load_step)
    skip = config.monarch.skip_data
    if skip and point.step != skip[0] and point.record.one_time.skip_data != skip:  # it has not skipped the data yet
        return of_step(skip[0])
    return point


@contextlib.contextmanager
def looking_at(config: MonarchTrainer.Config) -> Generator[tuple[SavedRun, ResumePoint]]:
    """Yield a run's checkpoints and the one to resume from, without a lock. Raises ConfigError for a wrong bucket."""
    folder = run_folder(config)
    options = installed.titan_options(config)
    saves = options.checkpoints and not options.load_only
    if options.bucket:
        require_own_bucket(folder, Bucket(options.bucket, "checkpoint.folder"))
    with look_with_run(folder, options.bucket, functools.partial(choose, config), saves=saves) as found:
        yield found


def previous_of(
    config: MonarchTrainer.Config, *, bucket: bool = True
) -> contextlib.AbstractContextManager[ResumePoint]:
    """Return a context manager that yields the checkpoint to resume from, for a command that starts no run.

    If ``bucket`` is false, only the run's folder is searched, which needs no network.
    """
    url = installed.titan_options(config).bucket if bucket else ""
    return look(run_folder(config), url, functools.partial(choose, config))


def previous_in(folder: str, given: SourcedValue) -> contextlib.AbstractContextManager[ResumePoint]:
    """Like ``previous_of``, for options that are still being loaded and are not a configuration yet."""
    return look(find_run(Path(folder)), given_url(given))


def given_url(given: SourcedValue) -> str:
    """Return ``checkpoint.folder``, under the name of either TorchTitan, if it is a URL; else an empty string."""
    values = {names.name_in_0_4(key): item.value for key, item in leaves(given)}
    location = str(values.get(names.name_in_0_4("checkpoint.folder")))
    return location if "://" in location else ""
