"""Decides whether a start has nothing left to do, because it would resume a run that has finished."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

import tomli

from monarch_titan.checkpoints.folder.choice import ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.config.toml_text import inline
from monarch_titan.control.events import RunFinished
from monarch_titan.errors import ConfigError
from monarch_titan.monitor.event_file import last_event
from monarch_titan.monitor.run_state import RunState
from monarch_titan.options.given import lookup
from monarch_titan.resume.checks import OF_ONE_START, changed_values
from monarch_titan.resume.data import has_same_files
from monarch_titan.stored.config import read_config
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.names import everyday_name
from monarch_titan.titan.configuration.stored_options import final_outputs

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


def require_work(
    config: MonarchTrainer.Config, folder: RunFolder, point: ResumePoint, text: str, chosen: Collection[str]
) -> list[str]:
    """Raise unless a start from ``point`` has something to do, and return notes.

    Args:
        text: its ``config.toml``.
        chosen: the options that the user has set.

    Raises:
        ConfigError: no step is left, so a changed option of the training would never be used.
        AlreadyFinished: no step is left, and the last start has succeeded with all that this one would write.
    """
    options = installed.titan_options(config)
    if not point.step or point.within_window or point.plain is not None or options.load_only:
        return []
    if point.step < options.steps and options.data.infinite:
        return []
    changed = changed_values(point, text, chosen)
    last = _successful_start(folder, point.step)
    if point.step == options.steps:
        end = f"has already trained its {point.step} steps"
    elif last is not None and _has_read_all(last, config, point, list(changed)):
        end = f"has already trained all its data, in {point.step} steps"
    else:
        return []
    last_config = read_config(folder.config)
    outputs = final_outputs(tomli.loads(text))
    # An export that was interrupted has already written its options into the run's config.toml.
    earlier_config = read_config(point.config_file) if last is None else last_config
    has_same_outputs = outputs == final_outputs(earlier_config)
    wants_model = bool(outputs["last_save_model_only"] or outputs["last_save_in_hf"])
    if wants_model and not has_same_outputs:  # a new export may need other options
        names = ", ".join(map(everyday_name, _unused(changed)))
        return [f"the run {end}, so the exported model is not trained with the changed {names}"] if names else []
    lacks_model = wants_model and not any(folder.model(each, point.step).is_dir() for each in folder.replicas())
    is_finished = last is not None and last.missed_on_end is None and has_same_outputs and not lacks_model
    if is_finished:
        changed = changed_values(point, text, chosen, also=OF_A_SWEEP)
    if last is not None and last.resumed == point.step:  # the last start only exported, and may be repeated
        changed = {name: values for name, values in changed.items() if lookup(last_config, name, ...) != values[1]}
    if unused := _unused(changed):
        option = everyday_name(unused[0])
        before, now = changed[unused[0]]
        trained = f"without {option}" if before is ... else f"with {option} = {inline(before)}"
        change = "leaving it out" if now is ... else inline(now)
        raise ConfigError(
            f"the run in {folder.path} {end} {trained}, so {change} would train nothing: "
            "set another dump_folder for a new run.",
            option=option,
        )
    if is_finished:
        more = "raise training.steps" if point.step == options.steps else "add data"
        line = f"the run in {folder.path} {end}: {more} to continue it, or set another dump_folder"
        raise AlreadyFinished(line, folder)
    return []


def _unused(changed: dict[str, tuple[Any, Any]]) -> list[str]:
    """Return those of the changed options that only a further step would use."""
    return [name for name in changed if not name.endswith(OF_ONE_START + OF_READING)]


def _successful_start(folder: RunFolder, step: int) -> RunState | None:
    """Return the last start if it has succeeded at a step. Any other may have left an upload or ``on_end`` undone."""
    with contextlib.suppress(FileNotFoundError):
        end = last_event(folder.events)
        if isinstance(end, RunFinished) and end.status == "succeeded":
            start = RunState.read(folder.events)
            return start if start.step == step else None
    return None


def _has_read_all(last: RunState, config: MonarchTrainer.Config, point: ResumePoint, changed: list[str]) -> bool:
    # Before monarch-titan 0.7.0, the data ended with the first rank that had none.
    has_ended = last.data_ended and last.trained.is_known
    reads_anew = not installed.titan_options(config).loads_data_position
    has_other_data = any(name.startswith("dataloader.") and not name.endswith(OF_READING) for name in changed)
    return has_ended and not (reads_anew or has_other_data) and has_same_files(config, point)
