"""Checks a configuration against the checkpoint that it resumes from, and adapts each to the other."""

from __future__ import annotations

import dataclasses
import itertools
import json
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any

import tomli
from torch.distributed.checkpoint.metadata import TensorStorageMetadata

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint, replicas_to_load
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import is_within, with_source
from monarch_titan.options.variables import variables_in
from monarch_titan.resume.data_layout import with_data_layout
from monarch_titan.resume.earlier_starts import keep_special_inputs
from monarch_titan.resume.from_torchtitan import require_whole_initial_positions, with_plain_step
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime.import_path import path_of
from monarch_titan.stored.changes import (
    BEFORE_THEIR_OPTION,
    NEW_DEFAULTS,
    earlier_release,
    has_new_default,
    new_behaviours,
)
from monarch_titan.stored.config import parse_config, read_config
from monarch_titan.stored.step import has_one_of_several_shards
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import change_notes, check_changes
from monarch_titan.titan.checks.weight_checks import check_resumed, model_notes
from monarch_titan.titan.configuration.names import manual_name
from monarch_titan.titan.configuration.stored_options import shared_options, with_items
from monarch_titan.titan.saving.checkpoint_reader import CheckpointReader, is_of_installed_release
from monarch_titan.training.callback_runner import SHARDS
from monarch_titan.training.saving.rank_layout import RankLayout
from monarch_titan.training.saving.rank_values import DATALOADER, KEY_OF_RANKS
from monarch_titan.training.saving.save import REPLICA

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

SKIP_DATA = "monarch.skip_data"

OF_THE_CLUSTER = (
    *("dump_folder", "hf_assets_path", "training.steps", "monarch", "parallelism", "comm"),
    *("checkpoint", "checkpointer", "metrics", "profiler", "validator.freq", "debug.enable_structured_logging"),
)
"""The options that may differ when a run moves. Any other difference makes a start an experiment."""

OF_ONE_START = ("load_step", "exclude_from_loading", "skip_data")
"""The exceptions within ``OF_THE_CLUSTER``: setting one of these changes the training, but removing it does not."""


def require_resumable(config: MonarchTrainer.Config, saved: SavedRun, point: ResumePoint) -> None:
    """Raise ConfigError if the options name a checkpoint that is missing, or if the start would harm a saved one."""
    options = installed.titan_options(config)
    if not options.checkpoints:
        return
    if options.load_step != -1 and not (point.step or point.plain):
        raise ConfigError.must("checkpoint.load_step", "be a step with a complete checkpoint", options.load_step)
    if (skip := config.monarch.skip_data) and not point.step:
        steps = ", ".join(map(str, saved.folder.steps()[-10:])) or "none"
        raise ConfigError.must(SKIP_DATA, f"begin with a step that has a checkpoint in dump_folder ({steps})", skip)
    if (trained := point.planned_step) > options.steps:
        place, other = (options.bucket, "dump_folder and URL") if options.bucket else (saved.folder.path, "dump_folder")
        raise ConfigError(
            f"training.steps must be at least {trained}, which the run in {place} has trained, got {options.steps}: "
            f"raise it to resume, or use another {other} to start a new run.",
            option="training.steps",
        )
    saved.require_usable(point)


def require_no_experiment(config: MonarchTrainer.Config, saved: SavedRun, changed: list[str]) -> None:
    """Raise ConfigError if a start with ``changed`` options would take the URL of a run whose folder is still there."""
    if saved.remote is None or installed.titan_options(config).load_only or (home := saved.other_home()) is None:
        return
    if changed:
        ways = (
            f"change that run in its own dump_folder, use another URL for a new run, or begin an experiment with "
            f"monarch-titan branch {home.path} NEW_FOLDER"
        )
        cause = f"it belongs to the run in {home.path}, and this start has another {changed[0]}: {ways}."
        raise saved.remote.bucket.refusal("be a URL that no other run is using", cause)


def upgrade_notes(point: ResumePoint, resolved: str) -> list[str]:
    """Return one line with all that trains differently than in the earlier release that has saved a checkpoint.

    Args:
        resolved: the text of this start's ``config.toml``.
    """
    if not (version := earlier_release(point)):
        return []
    changes = []
    for name, (before, now) in _differences(point, resolved, also=[*itertools.chain(*NEW_DEFAULTS)]).items():
        if before is not ... and not name.endswith(OF_ONE_START):
            changes.append(f"{manual_name(name)} = {json.dumps(now)} (was {json.dumps(before)})")
    changes += new_behaviours(point, tomli.loads(resolved))
    if not changes:
        return []
    return [f"changed since monarch-titan {version} saved step {point.step}: {'; '.join(changes)}"]


def changed_options(point: ResumePoint, resolved: str, chosen: Collection[str] = ()) -> list[str]:
    """Return the names in ``changed_values``."""
    return list(changed_values(point, resolved, chosen))


def changed_values(
    point: ResumePoint, resolved: str, chosen: Collection[str], also: Sequence[str] = (), *, phase: str = ""
) -> dict[str, tuple[Any, Any]]:
    """Return the options with which the user lets a start train differently from the one that saved its checkpoint.

    Each has its value then and now, or ``...`` where it is not stored.

    Args:
        resolved: the text of this start's ``config.toml``.
        chosen: the options that the user has set. After an upgrade, others may only have a new default.
        also: options that count although they are among ``OF_THE_CLUSTER``.
        phase: the ``config.toml`` of an earlier phase, to compare with in place of the checkpoint's.
    """
    differences = _differences(point, resolved, also, phase)
    if not earlier_release(point):
        return differences
    return {name: each for name, each in differences.items() if not has_new_default(name, chosen)}


def _differences(point: ResumePoint, resolved: str, also: Sequence[str], phase: str = "") -> dict[str, tuple[Any, Any]]:
    if point.step_dir is None:
        return {}
    before = _by_name(parse_config(phase) if phase else read_config(point.config_file))
    is_upgrade = bool(before and earlier_release(point))
    if is_upgrade:
        before = BEFORE_THEIR_OPTION | before
    now = _by_name(tomli.loads(resolved))
    if not is_of_installed_release(point.options):
        before, now = shared_options(before, now)
    # A variable's value is not stored, so it cannot be compared.
    unknown = [name for name, value in (*before.items(), *now.items()) if variables_in(str(value))]
    changed = {}
    for name in sorted(before | now):
        if any(is_within(name, each) for each in unknown):
            continue
        if name.rpartition(".")[2] in OF_ONE_START:
            counts = now.get(name) not in (None, -1, [])
        elif is_upgrade and not (name in before and name in now):  # the other release may have had the same value
            counts = False
        else:
            is_of_cluster = any(is_within(name, each) for each in OF_THE_CLUSTER)
            counts = not is_of_cluster or any(is_within(name, each) for each in also)
        if counts and before.get(name) != now.get(name):
            changed[name] = before.get(name, ...), now.get(name, ...)
    return changed


def _by_name(tables: dict[str, Any]) -> dict[str, Any]:
    return dict(with_items(with_source(tables, "").plain()))


def adapt(config: MonarchTrainer.Config, saved: SavedRun, point: ResumePoint) -> ResumePoint:
    """Return ``point`` with the replicas to load, the data's readers and notes, and update ``config`` to match.

    Raises:
        ConfigError: a changed option prevents loading.
        CheckpointCorrupt: a file that had to be read is damaged. ``saved`` will not choose it again.
    """
    if point.step and point.plain is not None:
        point = with_plain_step(config, point)
    elif not point.step:
        require_whole_initial_positions(config)
    else:
        point = with_changes(config, saved, point)
        checkpoint = point.step_dirs[point.replicas[0]]
        check_resumed(config, checkpoint)
        require_whole_user_states(config, point)
        point = dataclasses.replace(point, notes=[*point.notes, *model_notes(config, checkpoint)])
    keep_special_inputs(config, point)
    return point


def require_whole_user_states(config: MonarchTrainer.Config, point: ResumePoint) -> None:
    """Raise ConfigError if other ranks would all get the tensors that a user's code had on one of the saved ranks."""
    options = installed.titan_options(config)
    if RankLayout.recorded(point.options) in (None, RankLayout.of(options)):
        return
    entries = CheckpointReader(point.step_dirs[point.replicas[0]]).read_metadata().state_dict_metadata
    differing = {match["key"]: entries[match.string] for match in map(KEY_OF_RANKS.fullmatch, entries) if match}
    for path in map(path_of, config.monarch.callbacks):
        if f"{REPLICA}.{SHARDS}.{path}" in differing:
            raise _other_ranks(point, f"{path}.state_dict", "resume once without that callback")
    for key, entry in differing.items():
        if key.partition(".")[0] in (DATALOADER, REPLICA) or not isinstance(entry, TensorStorageMetadata):
            continue
        is_excluded = any(is_within(key, each) for each in options.checkpoint_options.exclude_from_loading)
        # A rank's own loss, its counts or its random state do not need to survive.
        if entry.size.numel() > 1 and entry.properties.dtype.is_floating_point and not is_excluded:
            raise _other_ranks(point, key, f"add {key!r} to checkpoint.exclude_from_loading")


def _other_ranks(point: ResumePoint, state: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"monarch.procs_per_host and [parallelism] must be those of the {point.saved_ranks} ranks that have saved step "
        f"{point.step}, because {state} has other tensors on each. To change them, keep those tensors as DTensors in "
        f"checkpointer.states, or {remedy}.",
        option="monarch.procs_per_host",
    )


def with_changes(config: MonarchTrainer.Config, saved: SavedRun, point: ResumePoint) -> ResumePoint:
    """Adapt a checkpoint to the options that have changed, and to the replicas that start. Raises as ``adapt``."""
    previous = point.options
    check_changes(previous, config)
    replicas = replicas_to_load(saved.folder.all_checkpoints(), point, range(config.monarch.num_replicas))
    if config.fault_tolerance.semi_sync_method == "none" != previous.get("fault_tolerance.semi_sync_method", "none"):
        del replicas[1:]  # averaging gradients requires equal optimizer states, so the other replicas heal
    notes = [*point.notes, *change_notes(previous, config, point)]
    return with_data_layout(dataclasses.replace(point, replicas=replicas, notes=notes), config, saved)


def keep_shards(config: MonarchTrainer.Config, point: ResumePoint) -> list[str]:
    """Keep the number of data shards, and thus the data order, if a run resumes with fewer replicas of the same size.

    Returns notes.
    """
    monarch = config.monarch
    shards = point.saved_replicas
    notes = []
    if one_shard := has_one_of_several_shards(point):
        notes.append(
            f"step {point.step} was saved without fault tolerance, and has the position of 1 of {shards} data shards: "
            "the others are not read without it, and from their beginning with it or on other ranks"
        )
    # Without fault tolerance, no replica takes over a shard.
    keeps = config.fault_tolerance.enable or one_shard
    if keeps and point.saved_ranks == monarch.ranks_per_replica and shards > monarch.data_shards:
        if monarch.max_replicas is not None:
            reason = f"the data stays divided among {shards}, as when the run began"
            notes.append(f"monarch.max_replicas = {monarch.max_replicas} is not applied: {reason}")
        monarch.max_replicas = shards
    return notes
