"""Lets the one-time options act once, and begins the record that the checkpoints of a start will have."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import OneTimeOptions, RunRecord
from monarch_titan.checkpoints.folder.step_files import read_options
from monarch_titan.stored.config import config_text, read_config
from monarch_titan.stored.options import step_options
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import EXCLUDED, schedule_options
from monarch_titan.titan.configuration.registry import LOCAL_TEXT
from monarch_titan.titan.configuration.stored_options import stored_value

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

SCHEDULE = "lr_scheduler"


@dataclass(frozen=True, kw_only=True, slots=True)
class OneTimeEffect:
    """What the one-time options do in a start."""

    acts: bool = False
    """Whether any of them acts now, which reopens a run that has ended."""
    notes: tuple[str, ...] = ()
    """A line for each that has acted before."""


def set_record(config: MonarchTrainer.Config, record: RunRecord) -> None:
    """Give a start the record from which its ranks count on."""
    config.torchtitan = config.torchtitan.with_start(dataclasses.replace(config.torchtitan.start, record=record))


def apply_once(config: MonarchTrainer.Config, point: ResumePoint, chosen: Collection[str] = ()) -> OneTimeEffect:
    """Take the options that have acted before out of a configuration, and let its schedule cover its phase.

    It may be called again, for another checkpoint.

    Args:
        chosen: the result of ``chosen_for_model``. A change of those options begins no new schedule.
    """
    options = installed.titan_options(config)
    if not options.checkpoints:
        return OneTimeEffect()
    loading = installed.titan_options(config).checkpoint_options
    given = _given(config) if (begun := config.torchtitan.start.record) is None else begun.one_time
    before = _record_of(point)
    spent = _spent(config, given, point, chosen)
    loading.exclude_from_loading = [part for part in given.excluded if part not in spent]
    start = point.planned_step if SCHEDULE in loading.exclude_from_loading else before.schedule_start
    options.schedule_steps = given.schedule.get("total_steps") or (max(1, options.steps - start) if start else None)
    phases = before.earlier_phases + ([config_text(point.config_file)] if start != before.schedule_start else [])
    record = dataclasses.replace(before, one_time=given, schedule_start=start, earlier_phases=phases, ended_by="")
    set_record(config, record)

    notes = []
    branch = f"monarch-titan branch {shlex.quote(options.bucket or config.dump_folder)} NEW_FOLDER"
    if spent:
        again = f"to reset that a second time, train a branch of the run: {branch}"
        notes.append(f"{EXCLUDED} = {spent} has acted before step {point.step}: {again}")
    if given.load_step not in (-1, point.step) and point.step and given.load_step == before.one_time.load_step:
        loading.load_step = -1
        option = f"checkpoint.load_step = {given.load_step}"
        again = f"to go back a second time, train a branch of the run: {branch} --step {given.load_step}"
        notes.append(f"{option} has acted before step {point.step}: {again}")
    goes_back = point.step in (given.load_step, *given.skip_data[:1])
    return OneTimeEffect(acts=goes_back or bool(loading.exclude_from_loading), notes=tuple(notes))


def fresh_exclusions(config: MonarchTrainer.Config, point: ResumePoint, chosen: Collection[str]) -> list[str]:
    """Return the excluded parts that ``apply_once`` will leave in a configuration."""
    given = _given(config)
    return [part for part in given.excluded if part not in _spent(config, given, point, chosen)]


def _spent(
    config: MonarchTrainer.Config, given: OneTimeOptions, point: ResumePoint, chosen: Collection[str]
) -> list[str]:
    if installed.titan_options(config).load_only:
        return []
    before = _record_of(point)
    names = (before.one_time.schedule.keys() | given.schedule.keys()) - set(chosen)
    acts_again = {
        SCHEDULE: any(before.one_time.schedule.get(name) != given.schedule.get(name) for name in names),
        "dataloader": "dataloader" in given.excluded and _has_other_dataset(config, point),
    }
    return [part for part in given.excluded if part in before.one_time.excluded and not acts_again.get(part)]


def _has_other_dataset(config: MonarchTrainer.Config, point: ResumePoint) -> bool:
    """Return whether the checkpoint's data position is one in other data. ``local_text`` follows its own files."""
    stored = read_config(point.config_file)
    data = installed.titan_options(config).data
    if (name := stored_value(stored, "dataloader.dataset")) is None:
        return False
    if name != data.name:
        return True
    return name != LOCAL_TEXT and not _is_same_path(stored_value(stored, "dataloader.dataset_path"), data.path)


def _is_same_path(before: str | None, now: str | None) -> bool:
    if not (before and now):
        return not (before or now)
    has_moved = Path(before).name == Path(now).name and Path(now).exists() and not Path(before).exists()
    return has_moved or Path(before).resolve() == Path(now).resolve()


def chosen_for_model(config: MonarchTrainer.Config) -> set[str]:
    """Return the options of the schedule whose values follow the steps and the data, with ``torchtitan.model``."""
    settings = config.torchtitan.origins.for_model
    values = schedule_options(config) if settings else {}
    return {name for name, value in values.items() if settings.get(f"{SCHEDULE}.{name}") == value}


def _given(config: MonarchTrainer.Config) -> OneTimeOptions:
    loading = installed.titan_options(config).checkpoint_options
    return OneTimeOptions(
        load_step=loading.load_step,
        excluded=list(loading.exclude_from_loading),
        skip_data=list(config.monarch.skip_data),
        schedule=schedule_options(config),
    )


def _record_of(point: ResumePoint) -> RunRecord:
    if point.plain is None or not point.step:
        return point.record
    if not read_options(point.plain):
        return RunRecord(sources_since=point.step)
    run = RunFolder.of_step_dir(point.plain)  # a step of another run of ours, as the initial state
    return RunRecord.of(step_options(point.plain)).branched(str(Path(run.path if run else point.plain)), point.step)
