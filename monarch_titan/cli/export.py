"""The command ``export``, for a run's folder, one step's folder or a bucket."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.retention import holding
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import (
    CONFIG,
    EOS_OF_MODEL,
    MODELS,
    PARTIAL,
    STEP,
    CheckpointCorrupt,
    RankManifest,
    is_large,
    manifest_path,
    read_options,
    step_of,
    verified,
)
from monarch_titan.cli.arguments import PROGRAM, source_options
from monarch_titan.cli.imports import importing_libraries
from monarch_titan.control.signals import terminable
from monarch_titan.errors import ConfigError
from monarch_titan.runtime import shared_files
from monarch_titan.titan import installed
from monarch_titan.titan.user_code.inspection import inspecting

if TYPE_CHECKING:
    from rich.console import Console

    from monarch_titan.titan.export import CheckpointExport

COMPARING = "Comparing the checkpoint with its checksums"

FAILED = "this model cannot be exported"


def export(options: argparse.Namespace) -> int:
    """Export a checkpoint for Hugging Face transformers, or for TorchTitan alone."""
    source = options.run_dir
    output = options.output
    if output is not None:
        _require_empty(output)
    is_run = isinstance(source, Path) and not (
        STEP.fullmatch(source.name) or shared_files.exists(manifest_path(source, 0))
    )
    if options.for_torchtitan:
        if not is_run:
            remedy = f"{PROGRAM} branch makes one from it"
            raise ConfigError(f"RUN_DIR must be a dump_folder with --for-torchtitan, got '{source}': {remedy}.")
        with terminable(), contextlib.ExitStack() as holds:
            _export_for_torchtitan(source, options, holds)
    elif is_run:
        with terminable(), contextlib.ExitStack() as holds:
            _export_run(source, options, holds)
    elif output is None:
        raise ConfigError("--output must be given for a step's folder or a URL, got none.")
    elif isinstance(source, Path):
        with terminable(), holding([source]):
            _export_step(source, options)
    else:
        _export_url(source, options)
    return 0


def _export_run(run: Path, options: argparse.Namespace, holds: contextlib.ExitStack) -> None:
    """Export the newest whole checkpoint in a run's folder, or that of ``--step``."""
    from monarch_titan.resume.read_only import find_run, own_step

    found = find_run(run)
    point = own_step(found, options.step)
    if (file := point.config_file or _first_config(run)) is None:
        raise ConfigError(f"{run} must be the dump_folder of a run, or the folder of one of its steps.")
    config = _exportable_of_run(file, found, point.step_dir) if point.step else None  # refuse before the long reads
    checkpoint = _newest_whole(found, options.step, functools.partial(_verify, average=options.ema), holds)
    suffix = {"": "", "any": "-ema"}.get(options.ema, f"-{options.ema}")
    # The default folder may already hold the final model in PyTorch's format.
    folder = options.output or run / checkpoint.relative_to(run).parts[0] / MODELS / (checkpoint.name + suffix)
    if any(folder.glob("*.safetensors")):
        raise ConfigError(f"--output must be given for another export, because there is one in {folder}.")
    if checkpoint != point.step_dir:
        config = _exportable_of_run(own_step(found, step_of(checkpoint)).config_file or file, found, checkpoint)
    name = str(checkpoint.relative_to(run))
    _carry_out(_planned(config, checkpoint, name, folder, options), name)


def _newest_whole(
    run: RunFolder, step: int | None, verify: Callable[[Path], object], holds: contextlib.ExitStack
) -> Path:
    """Return one replica's folder of the newest step that passes ``verify``, or of ``step``. Raises ConfigError."""
    from monarch_titan.checkpoints.folder.resume_choice import newest_step_dir

    def hold_and_verify(checkpoint: Path) -> None:
        holds.enter_context(holding([checkpoint]))
        verify(checkpoint)

    with _console().status(COMPARING):
        checkpoint, ignored = newest_step_dir(run.all_checkpoints(), step, hold_and_verify)
    for line in ignored:
        _say(f"not exported: {line}")
    if checkpoint is not None:
        return checkpoint
    steps = ", ".join(map(str, run.steps())) or "none"
    if step is None:
        raise ConfigError(f"{run.path} must have a whole checkpoint, got {steps}.")
    raise ConfigError(f"--step must be one with a whole checkpoint, got {step}; {run.path} has {steps}.")


def _export_for_torchtitan(run: Path, options: argparse.Namespace, holds: contextlib.ExitStack) -> None:
    """Write a run's newest whole checkpoint, or that of ``--step``, where TorchTitan looks for its own."""
    for flag, value in (("--dtype", options.dtype), ("--weights-only", options.weights_only), ("--ema", options.ema)):
        if value:
            raise ConfigError(f"{flag} must be omitted with --for-torchtitan, which keeps the whole state as it is.")
    from monarch_titan.resume.read_only import find_run, own_step
    from monarch_titan.resume.run import SavedRun

    found = find_run(run)
    own_step(found, options.step)  # refuses before the long reads
    checkpoint = _newest_whole(found, options.step, verified, holds)
    target = options.output or found.plain_checkpoints / checkpoint.name
    if shared_files.names_in(target):
        raise ConfigError(f"--output must be given for another export, because there is one in {target}.")
    with upstream.quiet_libraries(), importing_libraries():
        from monarch_titan.resume.to_torchtitan import hand_over

    point = own_step(found, step_of(checkpoint))
    holds.enter_context(holding(point.step_dirs.values()))
    for note in hand_over(SavedRun(found), point, checkpoint, target):
        _say(note)
    _say(f"exported {checkpoint.relative_to(run)}")
    print(target)


def _exportable_of_run(file: Path, run: RunFolder, checkpoint: Path | None) -> Any:
    """Load a step's configuration or, if that no longer loads, the run's, in which a user can name a renamed module.

    The step's record of its model still refuses another one.
    """
    try:
        return _exportable(file, checkpoint)
    except ConfigError:
        if file == run.config or not shared_files.exists(run.config):
            raise
    return _exportable(run.config, checkpoint)


def _export_url(url: str, options: argparse.Namespace) -> None:
    """Export a step in a bucket. Its small files decide whether the large ones are downloaded."""
    with importing_libraries():
        from monarch_titan.checkpoints.bucket.download import download_weights
        from monarch_titan.titan.export import weight_files

    plans: dict[Path, CheckpointExport] = {}

    def plan(checkpoint: Path, name: str) -> set[str]:
        plans[checkpoint] = _planned_step(checkpoint, name, options)
        return weight_files(checkpoint, options.ema)

    with terminable(), _folder_beside(options.output) as staging:
        checkpoint, name = download_weights(url, options.step, Path(staging, "step"), _say, plan)
        _carry_out(plans[checkpoint], name)


def _export_step(checkpoint: Path, options: argparse.Namespace) -> None:
    """Export one step's folder."""
    if options.step is not None:
        raise ConfigError(f"--step must be omitted for the folder of one step, got {options.step}.")
    name = str(checkpoint)
    _require_whole(checkpoint, name, options.ema)
    _carry_out(_planned_step(checkpoint, name, options), name)


def _require_whole(checkpoint: Path, name: str, average: str) -> None:
    """Raise ConfigError unless a step's folder, which the user knows as ``name``, has intact global weights."""
    try:
        with _console().status(COMPARING):
            manifests = _verify(checkpoint, average)
    except CheckpointCorrupt as error:
        raise ConfigError(f"{name} must be a whole checkpoint: {error}.") from error
    if manifests[0].within_window:
        raise ConfigError(f"{name} must be a whole checkpoint: it was saved within a window; resume the run.")


def _verify(checkpoint: Path, average: str) -> list[RankManifest]:
    """Verify the files that an export reads, and the sizes of the others. Raises CheckpointCorrupt."""
    with upstream.quiet_libraries(), importing_libraries():
        from monarch_titan.titan.export import weight_files

    verified(checkpoint, read=lambda name: not is_large(name))  # these tell where the weights are
    return verified(checkpoint, read=weight_files(checkpoint, average).__contains__)


def _planned_step(checkpoint: Path, name: str, options: argparse.Namespace) -> CheckpointExport:
    """Plan the export of a step's folder with its own ``config.toml``, or else with its run's."""
    runs = [] if (run := RunFolder.of_step_dir(checkpoint)) is None else [run.path]
    if (file := _first_config(checkpoint, *runs)) is None:
        remedy = "copy the run's config.toml into the step's folder, or export the run's dump_folder"
        raise ConfigError(f"{name} must have a config.toml, which the steps of older versions lack: {remedy}.")
    return _planned(_exportable(file, checkpoint), checkpoint, name, options.output, options)


def _first_config(*folders: Path) -> Path | None:
    return next((folder / CONFIG for folder in folders if shared_files.exists(folder / CONFIG)), None)


def _exportable(file: Path, checkpoint: Path | None) -> Any:
    """Load a run's configuration with a step's files. Raises ConfigError if its model cannot be exported."""
    from monarch_titan.config.writer import load_for_export

    shared_files.read_file(file)  # outlasts a short error
    with upstream.quiet_libraries(), importing_libraries():
        config = load_for_export(file, checkpoint)
    from monarch_titan.titan.export import require_exportable

    require_exportable(config)
    return config


@inspecting(FAILED)
def _planned(config: Any, checkpoint: Path, name: str, folder: Path, options: argparse.Namespace) -> CheckpointExport:
    """Describe the export of a checkpoint from its small files. Raises ConfigError if it is impossible."""
    from monarch_titan.stored.options import step_options
    from monarch_titan.titan.export import INSTEAD, CheckpointExport

    trained = step_options(checkpoint)
    start = dataclasses.replace(config.torchtitan.start, eos_of_model=trained[EOS_OF_MODEL])
    config.torchtitan = config.torchtitan.with_start(start)
    config.torchtitan.tokenization = trained["torchtitan"]["tokenization"]
    model = CheckpointExport.of(installed.meta_model(config).config, checkpoint, folder, dtype=options.dtype)
    model = dataclasses.replace(model, average=options.ema)
    model.require_readable()
    if options.weights_only:
        model = dataclasses.replace(model, weights_only=True)
    elif obstacle := model.obstacle():
        raise ConfigError(f"the model must be one that transformers can run, got {name}, where {obstacle}. {INSTEAD}")
    return model


def _carry_out(model: CheckpointExport, name: str) -> None:
    """Export a verified checkpoint, and report the result."""
    from monarch_titan.titan.model_record import RECORD

    if RECORD not in read_options(model.checkpoint):
        assumed = "the model is taken from config.toml, which lacks any change that a program has made in Python"
        _say(f"this checkpoint is of monarch-titan 0.1.0: {assumed}")
    if not (_write_model(model, _console()) or model.weights_only):
        _say(f"transformers has no such model: {model.folder} has no config.json")
    _say(f"exported {name}")
    print(model.folder)


def _folder_beside(output: Path) -> tempfile.TemporaryDirectory[str]:
    """Return a temporary folder on the disk of the output: a checkpoint may not fit into /tmp."""
    try:
        output.parent.mkdir(parents=True, exist_ok=True)
        return tempfile.TemporaryDirectory(prefix=f"{output.name}.download-", dir=output.parent)
    except OSError as error:
        raise ConfigError(f"--output must be in a writable folder, got '{output}': {error.strerror}.") from error


def _console() -> Console:
    from rich.console import Console

    return Console(stderr=True)


def _say(line: str) -> None:
    print(f"{PROGRAM}: {line}", file=sys.stderr)


def export_options(command: argparse.ArgumentParser) -> None:
    """Add the arguments of ``export``."""
    source_options(command)
    command.epilog = (
        "Needs one process, no GPU, 10 GB of memory for a model of 70 billion parameters, and 2 or 4 bytes per "
        "parameter on disk. The run may still be training."
    )
    folder = "new or empty folder (default: replica_0/model/step-N in RUN_DIR)"
    command.add_argument("-o", "--output", type=Path, metavar="FOLDER", help=folder)
    dtype = "data type of the weights (default: the run's checkpoint.export_dtype)"
    command.add_argument("--dtype", choices=["float32", "bfloat16", "float16"], help=dtype)
    ema = "export the moving average of the weights, to step-N-ema; of several, name one, such as decay_0p999"
    command.add_argument("--ema", nargs="?", const="any", default="", metavar="NAME", help=ema)
    weights = "write no config.json, also for a model that transformers cannot run"
    command.add_argument("--weights-only", action="store_true", help=weights)
    whole = "write the whole state for TorchTitan without this package (default folder: checkpoint/step-N in RUN_DIR)"
    command.add_argument("--for-torchtitan", action="store_true", help=whole)


@inspecting(FAILED)
def _write_model(model: CheckpointExport, console: Console) -> bool:
    """Write the exported model to its empty folder, and return the result of ``CheckpointExport.finish``."""
    from rich.progress import track

    try:
        model.begin()
        model.write(progress=lambda files: track(files, "Writing", console=console, transient=True))
        return model.finish()
    except OSError as error:
        reason = error.strerror or error
        raise ConfigError(f"{model.checkpoint} cannot be exported to {model.folder}: {reason}.") from error
    finally:
        shutil.rmtree(model.partial, ignore_errors=True)


def _require_empty(folder: Path) -> None:
    """Raise ConfigError unless the output folder is new, or empty and writable."""
    try:
        found = sorted(path.name for path in folder.iterdir())
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"--output must be a folder, got '{folder}': {error.strerror}.") from error
    if not os.access(folder, os.W_OK):
        raise ConfigError(f"--output must be a writable folder, got '{folder}'.")
    if found and found != [PARTIAL]:  # PARTIAL is left over from an export that was killed
        raise ConfigError(f"--output must be a new or an empty folder, got '{folder}' with {found[0]}.")
