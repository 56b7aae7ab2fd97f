"""Check a configuration against the options of the checkpoint that a run resumes from.

Some options are recorded with each checkpoint, so a restart can tell which ones changed. Most changes are applied
silently. A change that is ignored or has a surprising effect gets a note. A change for which the checkpoint has no
state is an error. Options are recorded by their names in TorchTitan 0.3, so that a run can change its version.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.checkpoints.folder import users_files
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import EOS_OF_MODEL, PACKAGE_VERSION
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import lookup, require, with_source
from monarch_titan.runtime.file_io import write_atomically
from monarch_titan.stored.config import config_text, read_config
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.configuration.names import oldest_release_for
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.saving.checkpoint_reader import kept_config, require_version
from monarch_titan.titan.user_code.inspection import builds_stock
from monarch_titan.version import VERSION

if TYPE_CHECKING:
    from monarch_titan.checkpoints.folder.resume_choice import ResumePoint

SECTIONS = ("torchtitan", "optimizer", "lr_scheduler")

RECORDED = (
    "training.steps",
    "dataloader.dataset",
    "dataloader.dataset_path",
    "dataloader.num_workers",
    "fault_tolerance.semi_sync_method",
    "debug.seed",
    "checkpoint.initial_load_path",
)

NOT_APPLIED = {
    "debug.seed": "the random state comes from the checkpoint",
    "checkpoint.initial_load_path": "the weights come from the checkpoint",
}
"""Options that apply only to the first start of a run, each with the reason."""

EXCLUDED = "checkpoint.exclude_from_loading"

LR_JUMP = 0.05
"""The relative change of the learning rate above which a jump is reported."""


def recorded(config: TrainerConfig) -> dict[str, Any]:
    """Return the options to record with a checkpoint, as JSON values by full name."""
    view = installed.checkpoint_format(config)
    record = view.to_record()
    sections = {name: _to_json(lookup(record, name)) or {} for name in SECTIONS}
    options = {name: _to_json(lookup(record, name)) for name in RECORDED}
    facts = {PACKAGE_VERSION: VERSION, EOS_OF_MODEL: config.torchtitan.start.eos_of_model}
    return sections | options | view.extra_records() | facts


def schedule_options(config: TrainerConfig) -> dict[str, Any]:
    """Return the options of ``[lr_scheduler]`` as they are recorded."""
    return _to_json(lookup(installed.checkpoint_format(config).to_record(), "lr_scheduler")) or {}


def check_schedule(config: TrainerConfig) -> None:
    """Raise ConfigError unless the learning-rate schedule covers the steps since its beginning."""
    options = installed.titan_options(config)
    if not builds_stock(options.schedule):
        return
    start = _schedule_start(config)
    steps = options.steps - start
    rule = f"be at least training.steps ({steps}), so that the schedule covers the run"
    if start:
        rule = f"be at least {steps}, the steps from {start} to training.steps, so that the schedule covers its phase"
    ends_with_data = not options.data.infinite and options.schedule.min_lr_factor > 0  # the rest has the last rate
    is_enough = (options.schedule_steps or steps) >= steps or ends_with_data
    require(is_enough, "lr_scheduler.total_steps", rule, options.schedule_steps)


def _schedule_start(config: TrainerConfig) -> int:
    return 0 if (record := config.torchtitan.start.record) is None else record.schedule_start


def _from_beginning() -> str:
    return f"to read the data from its beginning, set {EXCLUDED} = ['dataloader']"


def _to_json(value: Any) -> Any:
    """Convert a value to JSON types. As in ``config.toml``, empty entries are omitted and "null" means None."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [each.name for each in dataclasses.fields(value) if each.type not in ("OptionOrigins", "StartFacts")]
        value = {name: getattr(value, name, None) for name in names}
    if isinstance(value, Mapping):
        items = {str(name): _to_json(item) for name, item in value.items()}
        return {name: item for name, item in items.items() if item not in (None, {})}
    if isinstance(value, list | tuple):
        return [_to_json(item) for item in value]
    if value is None or value == "null":
        return None
    return value if isinstance(value, str | int | float | bool) else repr(value)


def keep_config_of_older_release(run: RunFolder) -> list[str]:
    """Back up the ``config.toml`` of an older TorchTitan, which could not read the next one. Returns any notes."""
    notes = []
    stored = read_config(run.config)
    with contextlib.suppress(OSError):
        # On 0.3, a user's own class may have an option with a later name, such as dataloader.repeat.
        minor = 3 if "checkpoint" in stored else oldest_release_for(with_source(stored, "")).minor
        if stored and minor < moved_names.release().minor:
            backup = run.path / kept_config(minor)
            if config_text(backup) not in ("", text := config_text(run.config)):
                notes.append(users_files.keep(backup))
            write_atomically(backup, text)
    return notes


def check_changes(previous: Mapping[str, Any], config: TrainerConfig) -> None:
    """Raise ConfigError for an option with which the checkpoint cannot be loaded.

    Args:
        previous: the options that the checkpoint was written with.
        config: the current configuration.
    """
    if not previous:
        return
    require_version(previous)
    view = installed.checkpoint_format(config)
    view.check_changes(previous)
    current = recorded(config)
    excluded = installed.titan_options(config).checkpoint_options.exclude_from_loading
    if "dataloader" not in excluded:
        dataset = "dataloader.dataset"
        _require_same(dataset, previous.get(dataset), current[dataset], _from_beginning())
    if "optimizer" not in excluded:
        remedy = f"to reset the optimizer's state, set {EXCLUDED} = {list(view.OPTIMIZER_PARTS)}"
        before = previous.get("torchtitan", {}).get("optimizer", "adamw")
        _require_same("torchtitan.optimizer", before, config.torchtitan.optimizer, remedy)
        saved_states = list(_optimizer_states(previous))
        for index, (name, amsgrad) in enumerate(_optimizer_states(current)):
            path = f"optimizer.param_groups.{index}"
            if saved_states and name not in {name for name, _ in saved_states}:
                _require_same(f"{path}.optimizer_name", saved_states[0][0], name, remedy)
            if saved_states and amsgrad and not any(amsgrad for _, amsgrad in saved_states):
                _require_same(f"{path}.optimizer_kwargs.amsgrad", False, True, remedy)


def _require_same(option: str, previous: Any, current: Any, remedy: str) -> None:
    if None not in (previous, current) and previous != current:
        before = json.dumps(previous)
        value = json.dumps(current)
        raise ConfigError.must(option, f"be {before}, as when the checkpoint was written", f"{value}: {remedy}")


def _optimizer_states(options: Mapping[str, Any]) -> Iterator[tuple[str, bool]]:
    """Yield the kind of optimizer state of each parameter group, and whether it uses AMSGrad. AdamW counts as Adam."""
    for group in options["optimizer"].get("param_groups", []):
        name = group.get("optimizer_name")
        yield "Adam" if name == "AdamW" else name, bool(group.get("optimizer_kwargs", {}).get("amsgrad"))


def change_notes(previous: Mapping[str, Any], config: TrainerConfig, resume_point: ResumePoint) -> list[str]:
    """Return a note for each changed option that is ignored or has a surprising effect.

    ``previous`` and ``config`` are as in ``check_changes``.
    """
    view = installed.checkpoint_format(config)
    excluded = installed.titan_options(config).checkpoint_options.exclude_from_loading
    notes = [f"{part} is not loaded, and begins anew" for part in excluded if part != "lr_scheduler"]
    if "lr_scheduler" in excluded:
        options = installed.titan_options(config)
        end = resume_point.planned_step + (options.schedule_steps or 0)
        added = resume_point.record.make_up.added
        notes.append(f"a new learning-rate schedule runs from step {resume_point.step} to {end + added}")
        if end > options.steps:
            total = f"lr_scheduler.total_steps = {options.steps - resume_point.planned_step}"
            notes[-1] += f", so training.steps ends it early: to end with its decay, set {total}"
    if not previous:
        return notes
    current = recorded(config)
    notes += view.change_notes(previous)
    notes += [
        f"{name} = {json.dumps(current[name])} is not applied: {reason}"
        for name, reason in NOT_APPLIED.items()
        if name in previous and current[name] not in (None, previous[name])
    ]
    if resume_point.saved_ranks != config.monarch.ranks_per_replica:
        notes = [note for note in notes if not note.startswith("debug.seed")]  # the seed does apply to new ranks
    if type(lookup(view.to_record(), "lr_scheduler")) is view.Schedule and "lr_scheduler" not in excluded:
        notes += _lr_jump_notes(view.Schedule, previous, current, resume_point.planned_step, _schedule_start(config))
    return notes


def _lr_jump_notes(
    schedule: Any, previous: Mapping[str, Any], current: Mapping[str, Any], step: int, start: int
) -> list[str]:
    """Return a note if a new length of the schedule, which began after ``start``, makes the learning rate jump."""
    step -= start
    ends = [options["lr_scheduler"].get("total_steps") or options["training.steps"] for options in (previous, current)]
    if ends[0] == ends[1] or None in ends:
        return []
    before = _lr_factor(schedule, previous, ends[0], step - 1)
    planned = _lr_factor(schedule, previous, ends[0], step)
    after = _lr_factor(schedule, current, ends[1], step)
    if min(before, planned) * (1 - LR_JUMP) <= after <= max(before, planned) * (1 + LR_JUMP):
        return []
    return [
        f"the learning rate jumps from {before:.2g} to {after:.2g} of its maximum, because its schedule now ends at "
        f"step {start + ends[1]}, not {start + ends[0]}. To avoid this, give every start of a run the same "
        f"lr_scheduler.total_steps"
    ]


def _lr_factor(kind: Any, options: Mapping[str, Any], end: int, step: int) -> float:
    """Return the schedule's learning-rate factor for the step after ``step``."""
    names = {field.name for field in dataclasses.fields(kind)}
    arguments = {name: value for name, value in options["lr_scheduler"].items() if name in names}
    schedule = kind(**arguments | {"total_steps": end})
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)  # the trainers already warn if the warm-up is longer than the schedule
    try:
        container = schedule.build(optimizers=[torch.optim.SGD([torch.zeros(1)], lr=1.0)], training_steps=end)
    finally:
        logging.disable(disabled)
    return container.schedulers[0].lr_lambdas[0](step)
