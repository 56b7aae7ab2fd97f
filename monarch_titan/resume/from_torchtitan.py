"""Resumes from a step that TorchTitan has saved, whose files never change.

Each replica gets a small step of ours that refers to those files, with the manifests and the data positions of all
shards. So loading it, healing beside it and restarting from it need no code of their own. The start removes these
*borrowed* steps at its end, and the next start chooses anew.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shlex
import shutil
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.checkpoints.folder.reader_keys import named_part, of_reader, readers_in, world_size_in
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint, move_aside, newest, steps_in
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import (
    BORROWED,
    DATA_LAYOUT,
    CheckpointCorrupt,
    RankManifest,
    is_borrowed,
    is_half_written,
    is_model,
    read_manifest,
    read_options,
    step_folder,
    write_positions,
)
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.quorum.state_server import MANAGER
from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.resume.one_time_options import set_record
from monarch_titan.resume.plain import TORCHFT_POSITIONS, is_of_torchft
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import link_folder, write_atomically
from monarch_titan.titan import installed
from monarch_titan.titan.checks.plain_checks import check_entries, check_version
from monarch_titan.titan.configuration.names import MICROBATCH, STEP_BATCH
from monarch_titan.titan.saving.plain_step import StepEntries
from monarch_titan.training.saving.rank_layout import RankLayout
from monarch_titan.training.saving.rank_values import DATALOADER
from monarch_titan.training.saving.save import REPLICA, is_of_torchtitan

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


@dataclass(frozen=True, kw_only=True, slots=True)
class CheckedStep:
    """A step of TorchTitan's that a configuration can resume from."""

    entries: StepEntries
    loaders: dict[str, Any]
    """The merged state of its dataloaders; empty if the data begins anew."""
    batches: int
    """The batches that each of its readers has drawn."""
    tokens: int
    """The tokens that all of them have trained."""
    notes: list[str]


def check_step(config: MonarchTrainer.Config, folder: Path) -> CheckedStep:
    """Check that a configuration can resume from a step of TorchTitan's. Raises ConfigError."""
    from monarch_titan.titan.checks.weight_checks import check_plain

    options = installed.titan_options(config)
    entries = StepEntries(folder)
    remedy = "name an earlier step in checkpoint.load_step"
    rule = "have a whole checkpoint of TorchTitan as its newest, or none"
    if is_model(folder):
        weights = "or begin a new run from these weights with checkpoint.initial_load_path"
        raise ConfigError.must("dump_folder", rule, f"{str(folder)!r}, which has only weights: {remedy}, {weights}")
    try:
        problem = f"{name} is missing or cut short" if (name := entries.short_file()) else ""
        loaders = entries.state(DATALOADER) if options.loads_data_position and not problem else {}
        tokens = 0 if problem else int(entries.state("train_state").get("ntokens_seen", 0))
    except (ConfigError, shared_files.UnreadablePath):
        raise
    except Exception as error:  # a damaged file can raise any type of error
        raise ConfigError.must("dump_folder", rule, f"{str(folder)!r}, where {one_line(error)}: {remedy}") from error
    if problem:
        raise ConfigError.must("dump_folder", rule, f"{str(folder)!r}, where {problem}: {remedy}")
    check_version(config, entries.keys())
    check_plain(config, folder)
    # A user's dataloader may divide the data by itself, around one of TorchTitan's that has a single reader.
    positions = loaders if world_size_in(named_part(loaders)) == 1 else named_part(loaders)
    _require_same_readers(config, folder, positions)
    check_entries(config, folder, entries.keys())
    readers = world_size_in(positions)
    tokens *= options.cp  # a rank counts its part of each sequence
    batch_tokens = options.microbatch_tokens if options.is_language_model else 0
    notes = [f"TorchTitan has saved {folder}: it is never changed, and must stay until this run has a checkpoint"]
    notes += _batch_notes(config, tokens * readers // entries.step)
    notes += _validation_notes(config)
    if is_of_torchft(folder) and not options.loads_data_position:
        notes.append(f"the data positions of TorchTitan's TorchFT trainer, in {TORCHFT_POSITIONS}, are not read")
    if config.monarch.data_shards > 1 and config.fault_tolerance.semi_sync_method != "none":
        method = 'fault_tolerance.semi_sync_method = "none"'
        notes.append(f"the replicas now train apart between outer steps; to keep the loss curve, set {method}")
    batches = max(1, tokens // batch_tokens if batch_tokens else entries.step)
    tokens *= readers or config.monarch.num_replicas * options.dp_ranks
    return CheckedStep(entries=entries, loaders=loaders, batches=batches, tokens=tokens, notes=notes)


def with_plain_step(config: MonarchTrainer.Config, point: ResumePoint) -> ResumePoint:
    """Check a point that TorchTitan has saved, and return it with notes. Raises ConfigError."""
    assert point.plain is not None
    step = check_step(config, point.plain)
    if (record := config.torchtitan.start.record) is not None and record.parent is None:
        set_record(config, dataclasses.replace(record, tokens=step.tokens))
    return dataclasses.replace(point, notes=[*point.notes, *step.notes])


def require_whole_initial_positions(config: MonarchTrainer.Config) -> None:
    """Raise ConfigError if a run that counts from step 0 would load the data positions of only one replica."""
    options = installed.titan_options(config)
    if not (options.checkpoints and options.loads_data_position):
        return
    loading = installed.titan_options(config).checkpoint_options
    folder = Path(loading.initial_load_path or "")
    if loading.initial_load_model_only or not (loading.initial_load_path and folder.is_dir() and read_options(folder)):
        return
    with contextlib.suppress(CheckpointCorrupt):  # the check of the initial weights reports it
        if (
            read_manifest(folder, 0).replicas > 1
            or config.monarch.data_shards > 1
            or read_options(folder).get(DATA_LAYOUT)
        ):
            option = "checkpoint.initial_load_path"
            rule = "have the data position of every replica, or some would train their data again"
            raise ConfigError.must(option, rule, f"{str(folder)!r}: {_branch_remedy(folder)}")


def _branch_remedy(step_dir: Path) -> str:
    run = RunFolder.of_step_dir(step_dir)
    source = [str(step_dir)] if run is None else [str(run.path), "--step", step_dir.name.removeprefix("step-")]
    command = shlex.join(["monarch-titan", "branch", source[0], "NEW_FOLDER", *source[1:]])
    schedule = "checkpoint.exclude_from_loading = ['lr_scheduler']"
    return f"in place of that option, run {command}, and train that folder on, for a new schedule with {schedule}"


def _require_same_readers(config: MonarchTrainer.Config, folder: Path, loaders: Mapping[str, Any]) -> None:
    """Raise ConfigError unless each data-parallel rank finds its position. All load a state that names no rank."""
    options = installed.titan_options(config)
    shards = config.monarch.data_shards
    found = len(readers_in(loaders))
    before = world_size_in(loaders)
    exclude = "checkpoint.exclude_from_loading"
    anew = f"read the data from its beginning with {exclude} = ['dataloader']"
    lacks_own_state = not loaders and options.loads_data_position and options.data.name == "local_text"
    if is_of_torchft(folder) and 0 < found < before:
        raise ConfigError(
            f"{folder} must have the data position of each rank, but TorchTitan's TorchFT trainer keeps those in "
            f"{TORCHFT_POSITIONS}, which this package cannot read: {anew}, or stay with that trainer."
        )
    if lacks_own_state or 0 < found < before or (found and read_options(folder).get(DATA_LAYOUT)):
        remedy = f"{_branch_remedy(folder)}; or {anew}" if read_options(folder) else anew
        raise ConfigError(f"{folder} must have the whole data position of each rank, got only a part: {remedy}.")
    if found not in (0, shards * options.dp_ranks):
        replicas = "monarch.num_replicas" if shards == config.monarch.num_replicas else "monarch.max_replicas"
        raise ConfigError(
            f"{replicas} times the data-parallel ranks of a replica must be {before}, as when TorchTitan saved "
            f"{folder}, got {shards} x {options.dp_ranks}: the data positions are those of {before} ranks. Either "
            f"change these or monarch.procs_per_host, or {anew}.",
            related=[replicas, "monarch.procs_per_host", exclude],
        )


def _batch_notes(config: MonarchTrainer.Config, before: int) -> list[str]:
    """Return a note unless a step has as many tokens as ``before``, which is 0 if that is not known.

    Raises ConfigError if the configuration function's batch, which was that of all these ranks, is now each replica's.
    """
    options = installed.titan_options(config)
    if not options.is_language_model:
        return []
    replicas = config.monarch.num_replicas
    now = replicas * options.step_batch * options.seq_len
    option, unit = "training.global_batch_size", options.seq_len
    if options.batch_option == MICROBATCH and option not in config.torchtitan.origins.sources:
        option, unit = STEP_BATCH, 1
    if before == now:
        return []
    if not before:
        return [f"a step has {now:,} tokens in all replicas, because {option} is that of one: compare that with before"]
    change = f"a step had {before:,} tokens on average, and now has {now:,}"
    change += f": to keep the number, set {option} = {before // replicas // unit}, which is for one replica"
    has_same_ranks = options.loads_data_position and config.monarch.data_shards == replicas
    if has_same_ranks and now == replicas * before and option not in config.torchtitan.origins.sources:
        raise ConfigError(
            f"{change}, or {before // unit} in a file or an argument to accept the larger step.", option=option
        )
    return [change]


def _validation_notes(config: MonarchTrainer.Config) -> list[str]:
    """Return a note if a validation covers less data than under torchrun."""
    options = installed.titan_options(config)
    is_divided = config.monarch.shard_validation or config.monarch.num_replicas == 1
    if is_divided or not options.validates or options.validation_steps < 0:
        return []
    return [
        "all replicas validate on the same batches, fewer than before, so the validation loss may jump: to keep it, "
        "set monarch.shard_validation = true"
    ]


def borrow(config: MonarchTrainer.Config, run: RunFolder, point: ResumePoint) -> ResumePoint:
    """Give each replica its folder of TorchTitan's step, and return the point with these. Raises ConfigError."""
    assert point.plain is not None
    step = check_step(config, point.plain)
    # A start prefers a checkpoint with more outer steps to one within a window, so their count must not go back.
    earlier = [each for each in run.steps() if each < point.step]
    outer_step = newest(run.all_checkpoints(), earlier[-1]).outer_step if earlier else 0
    step_dirs = {replica: run.step_dir(replica, point.step) for replica in range(config.monarch.num_replicas)}
    try:
        with tempfile.TemporaryDirectory(prefix=".borrowed-", dir=run.path) as staging:
            folder = Path(staging, "step")
            folder.mkdir()
            _write(config, step, outer_step, folder)
            for step_dir in step_dirs.values():
                step_dir.parent.mkdir(parents=True, exist_ok=True)
                if shared_files.exists(step_dir) and not is_half_written(step_dir):  # damaged, or it had been chosen
                    move_aside([step_dir])
                link_folder(folder, step_dir)
    except OSError as error:
        raise ConfigError.must("dump_folder", "be writable", f"{str(run.path)!r}: {error.strerror or error}") from error
    return dataclasses.replace(
        point,
        outer_step=outer_step,
        replicas=list(step_dirs),
        step_dirs=step_dirs,
        saved_replicas=config.monarch.data_shards,
        saved_ranks=config.monarch.ranks_per_replica,
    )


def _write(config: MonarchTrainer.Config, step: CheckedStep, outer_step: int, folder: Path) -> None:
    """Write a borrowed step, as if each replica had saved it with all shards at TorchTitan's positions."""
    shards = config.monarch.data_shards
    layout = RankLayout.of(installed.titan_options(config))
    consumed = CommittedBatches(shards, replica=0)
    consumed.counts = [step.batches] * shards
    own = {"batches": consumed.state_dict(), MANAGER: {"step": outer_step, "batches_committed": 0}}
    write_atomically(folder / BORROWED, str(step.entries.folder))
    common = step.entries.describe(folder, is_of_torchtitan, {REPLICA: own}, place=str)
    for rank, reader in enumerate(layout.readers()):
        positions = {
            shard: {step.batches: of_reader(step.loaders, shard * layout.dp + reader)}
            for shard in range(shards if step.loaders else 0)
        }
        manifest = RankManifest(
            rank=rank,
            ranks=config.monarch.ranks_per_replica,
            replicas=shards,
            outer_step=outer_step,
            state=BORROWED if config.fault_tolerance.enable else "",
            batches=step.batches,
        )
        manifest.with_files(folder, [write_positions(folder, rank, positions), *(() if rank else common)]).write(folder)


def remove_borrowed(run: RunFolder) -> None:
    """Remove the borrowed steps of a start that has ended."""
    for checkpoints in run.all_checkpoints():
        for step_dir in filter(is_borrowed, (step_folder(checkpoints, step) for step in steps_in(checkpoints))):
            shutil.rmtree(step_dir, ignore_errors=True)
            with contextlib.suppress(OSError):  # unless they have other files
                checkpoints.rmdir()
                checkpoints.parent.rmdir()
