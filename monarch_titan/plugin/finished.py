"""Decides whether a start has nothing left to do, because it would resume a run that has finished."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

import tomli

from monarch_titan.checkpoints.folder.last_success import LastSuccess
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import RUN_RECORD
from monarch_titan.checkpoints.folder.step_files import read_options
from monarch_titan.config.toml_text import inline
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import lookup
from monarch_titan.resume.checks import OF_ONE_START, changed_values
from monarch_titan.resume.data import has_same_files, left_out_files
from monarch_titan.stored.config import has_this_version, parse_config, read_config
from monarch_titan.stored.ending import success_in_events
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.names import manual_name
from monarch_titan.titan.configuration.stored_options import final_outputs, target_step

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


OF_A_SWEEP = (
    *("hf_assets_path", "checkpoint.initial_load_path", "checkpointer.initial_load_path"),
    *("monarch.num_replicas", "monarch.global_batch", "monarch.callbacks", "monarch.callback_options"),
)
"""Options that would give another model, but that may also change for a start which only exports."""

OF_READING = ("num_workers", "persistent_workers", "pin_memory", "prefetch_factor")
"""Options of a dataloader that set how the data is read, not which data is trained."""


class AlreadyFinished(Exception):
    """Nothing is left to train or to export in ``folder``. The message is the line for the user."""

    def __init__(self, message: str, folder: RunFolder) -> None:
        super().__init__(message)
        self.folder = folder


def require_present_phase(
    config: MonarchTrainer.Config, folder: RunFolder, point: ResumePoint, text: str, chosen: Collection[str]
) -> None:
    """Raise AlreadyFinished for the command of an earlier phase, which a requeued script with all phases repeats.

    Raises ConfigError if it has other options than that phase had. The arguments are those of ``require_work``.
    """
    steps = installed.titan_options(config).steps
    start = point.record.schedule_start
    phases = [each for each in point.record.earlier_phases if (target_step(parse_config(each)) or 0) >= steps]
    if not phases or steps > start or steps >= point.planned_step:
        return
    changed = changed_values(point, text, chosen, also=OF_A_SWEEP, phase=phases[0])
    # The others may follow the present phase, as a chosen warm-up does, or have a new default.
    has_same_defaults = has_this_version(phases[0]) and not config.torchtitan.model
    end = f"has already trained these {steps} steps"
    changed = {name: each for name, each in changed.items() if has_same_defaults or name in chosen}
    _require_no_change(changed, folder, end)
    line = f"the run in {folder.path} {end}, and is in a later phase, since step {start}"
    raise AlreadyFinished(f"{line}: for a new run, set another dump_folder", folder)


def require_whole_phase(config: MonarchTrainer.Config, folder: RunFolder, point: ResumePoint) -> None:
    """Raise ConfigError if the next phase would begin before this one has ended, as after a stop in a script."""
    options = installed.titan_options(config)
    record = point.record
    begins = (own := config.torchtitan.start.record) is not None and own.schedule_start != record.schedule_start
    is_branch = record.parent is not None and record.parent.step == point.step
    if not begins or is_branch or record.ended_by or options.load_step == point.step:
        return
    planned = target_step(read_config(point.config_file)) or 0
    if point.planned_step < planned < options.steps:
        raise ConfigError(
            f"the run in {folder.path} must have trained the {planned} steps of its phase before the next begins, "
            f"got {point.planned_step}: repeat the command of that phase, or set "
            f"checkpoint.load_step = {point.step} to end it there."
        )


def require_work(
    config: MonarchTrainer.Config,
    folder: RunFolder,
    point: ResumePoint,
    text: str,
    chosen: Collection[str],
    *,
    reopens: bool = False,
) -> list[str]:
    """Raise unless a start from ``point`` has something to do, and return notes.

    If only the end of a finished run is left to do, its configuration gets no further step.

    Args:
        text: its ``config.toml``.
        chosen: the options that the user has set.
        reopens: whether a one-time option acts in this start.

    Raises:
        ConfigError: no step is left, so a changed option of the training would never be used.
        AlreadyFinished: no step is left, and the last start has succeeded with all that this one would write.
    """
    options = installed.titan_options(config)
    if not point.step or point.within_window or point.plain is not None or options.load_only:
        return []
    ended_by = point.record.ended_by
    if point.planned_step < options.steps and (reopens or (options.data.infinite and not ended_by)):
        return []
    last = _last_success(folder, point)
    changed = changed_values(point, text, chosen)
    of_sweep = changed_values(point, text, chosen, also=OF_A_SWEEP)
    if point.planned_step == options.steps:
        end = f"has already trained its {options.steps} steps"
        more = "raise training.steps"
    elif ended_by == "callback" and not _continues_after_callback(config, point, of_sweep):
        end = f"was ended by a callback at step {point.step}"
        more = "raise training.steps or change the callbacks"
    elif (ended_by == "data" or (last and last.data_ended)) and (more := _way_to_more_data(config, point, changed)):
        end = f"has already trained all its data, in {point.step} steps"
    else:
        return []
    options.schedule_steps = options.schedule_steps or options.steps  # or a note would tell of a jump in the rate
    options.steps = point.planned_step
    last_config = read_config(folder.config)
    outputs = final_outputs(tomli.loads(text))
    # An export that was interrupted has already written its options into the run's config.toml.
    earlier_config = read_config(point.config_file) if last is None else last_config
    has_same_outputs = outputs == final_outputs(earlier_config)
    wants_model = bool(outputs["last_save_model_only"] or outputs["last_save_in_hf"])
    if wants_model and not has_same_outputs:  # a new export may need other options
        names = ", ".join(map(manual_name, _unused(changed)))
        return [f"the run {end}, so the exported model is not trained with the changed {names}"] if names else []
    lacks_model = wants_model and not any(folder.model(each, point.step).is_dir() for each in folder.replicas())
    is_finished = last is not None and not last.missed_on_end and has_same_outputs and not lacks_model
    if is_finished:
        changed = of_sweep
    if last is not None and last.resumed == point.step:  # the last start only exported, and may be repeated
        changed = {name: values for name, values in changed.items() if lookup(last_config, name, ...) != values[1]}
    _require_no_change(changed, folder, end)
    if is_finished:
        line = f"the run in {folder.path} {end}: {more} to continue it, or set another dump_folder"
        raise AlreadyFinished(line, folder)
    return []


def _require_no_change(changed: dict[str, tuple[Any, Any]], folder: RunFolder, end: str) -> None:
    if unused := _unused(changed):
        option = manual_name(unused[0])
        before, now = changed[unused[0]]
        trained = f"without {option}" if before is ... else f"with {option} = {inline(before)}"
        change = "leaving it out" if now is ... else inline(now)
        raise ConfigError(
            f"the run in {folder.path} {end} {trained}, so {change} would train nothing: "
            "set another dump_folder for a new run.",
            option=option,
        )


def _unused(changed: dict[str, tuple[Any, Any]]) -> list[str]:
    """Return those of the changed options that only a further step would use."""
    return [name for name in changed if not name.endswith(OF_ONE_START + OF_READING)]


def _last_success(folder: RunFolder, point: ResumePoint) -> LastSuccess | None:
    """Return the last start if it has succeeded at a step. Any other may have left an upload or ``on_end`` undone."""
    last = LastSuccess.read(folder.last_success)
    if last is None and point.step_dir is not None and RUN_RECORD not in read_options(point.step_dir):
        last = success_in_events(folder)
    return last if last is not None and last.step == point.step else None


def _has_more_steps(config: MonarchTrainer.Config, point: ResumePoint) -> bool:
    return installed.titan_options(config).steps > (target_step(read_config(point.config_file)) or 0)


def _continues_after_callback(config: MonarchTrainer.Config, point: ResumePoint, changed: Collection[str]) -> bool:
    has_other_callbacks = any(name.startswith("monarch.callback") for name in changed)
    return has_other_callbacks or _has_more_steps(config, point) or has_same_files(config, point) is False


def _way_to_more_data(config: MonarchTrainer.Config, point: ResumePoint, changed: Collection[str]) -> str:
    """Return what would continue a run whose data has ended, or "" if this start may have more data."""
    if installed.titan_options(config).data.infinite:
        return ""
    if (is_same := has_same_files(config, point)) is not None:
        return "add data" + "".join(f" ({line})" for line in left_out_files(config, point)) if is_same else ""
    # Only the ranks can see another dataloader's data.
    has_other_data = any(name.startswith("dataloader.") and not name.endswith(OF_READING) for name in changed)
    return "" if has_other_data or _has_more_steps(config, point) else "add data and raise training.steps"
