"""The command ``branch``."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import sys
from pathlib import Path

from monarch_titan.checkpoints.folder.history import new_id
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import STEP, CheckpointCorrupt, read_options
from monarch_titan.cli.arguments import PROGRAM, source_options
from monarch_titan.control.signals import terminable
from monarch_titan.errors import ConfigError
from monarch_titan.stored.config import read_config


def branch(options: argparse.Namespace) -> int:
    """Begin a new run at a step of another run.

    That run stays as it is, and may be training.
    """
    from monarch_titan.resume import branch as branches

    if re.match(r"\w+:/", str(options.new_folder)):
        raise ConfigError("NEW_FOLDER must be a folder, got a URL: give that to train, as checkpoint.folder.")
    target = options.new_folder.resolve()
    partial = target / f"partial-{new_id()}"  # half a branch must not look like a run
    is_new = not os.path.lexists(target)
    try:
        if target.exists() and (found := sorted(path.name for path in target.iterdir())):
            raise ConfigError(
                f"NEW_FOLDER must be a new or an empty folder, got '{options.new_folder}' with {found[0]}."
            )
        with terminable():
            partial.mkdir(parents=True)
            step = branches.branch(options.run_dir, options.step, partial, _say)
            _record_parent(options.run_dir, partial, step)
            branches.give_own_address(RunFolder(partial), target)
            for path in sorted(partial.iterdir()):
                path.rename(target / path.name)
    except (OSError, CheckpointCorrupt) as error:
        raise ConfigError(f"{options.run_dir} cannot be branched to '{options.new_folder}': {error}.") from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)
        with contextlib.suppress(OSError):  # rmdir fails, as intended, if the branch was written
            if is_new:
                target.rmdir()
    _print_command(RunFolder(options.new_folder), step)
    return 0


def _record_parent(source: Path | str, new: Path, step: int) -> None:
    from monarch_titan.monitor.trained_lines import tokens_up_to
    from monarch_titan.resume.branch import record_parent

    if isinstance(source, str):
        record_parent(RunFolder(new), step, source, lambda: None)
    else:
        run = (STEP.fullmatch(source.name) and RunFolder.of_step_dir(source)) or RunFolder(source.absolute())
        record_parent(RunFolder(new), step, str(run.path), lambda: tokens_up_to(run.events, step))


def _print_command(folder: RunFolder, step: int) -> None:
    from monarch_titan.monitor.report import resume_command
    from monarch_titan.titan.configuration.stored_options import target_step

    steps = target_step(read_config(folder.config))
    added = RunRecord.of(read_options(folder.step_dir(folder.replicas()[0], step))).make_up.added
    command = None if steps is None else resume_command(folder, step, steps=steps + added)
    if command is None:
        _say(f"{folder.path} has step {step}. Start your program or file with this dump_folder, and not the run's URL")
    else:
        _say(f"{folder.path} has step {step}. Train it with this command and your changes:")
        print(command)


def _say(line: str) -> None:
    print(f"{PROGRAM}: {line}", file=sys.stderr)


def branch_options(command: argparse.ArgumentParser) -> None:
    """Add the arguments of ``branch``."""
    source_options(command)
    command.add_argument("new_folder", type=Path, metavar="NEW_FOLDER", help="the dump_folder of the new run")
