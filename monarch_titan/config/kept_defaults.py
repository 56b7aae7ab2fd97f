"""Keeps the original defaults of a resumed run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan import titan
from monarch_titan.checkpoints.folder.choice import NEW_RUN, ResumePoint
from monarch_titan.checkpoints.folder.files import read_options
from monarch_titan.config.origins import options_set, set_value
from monarch_titan.options.given import lookup
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.changed_defaults import (
    CHANGED,
    MOMENTUM,
    MUON,
    PROCESS_GROUP,
    RAMP,
    ROUTING,
    TOKENIZATION,
    VALUES_KEY,
    ChangedDefault,
    RunDefaults,
    run_defaults,
    tokenization_of,
)

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def keep_defaults(config: MonarchTrainer.Config, previous: ResumePoint = NEW_RUN, *, routing: bool = True) -> list[str]:
    """Fill in the unset options of ``CHANGED``: the run's values if it resumes, else today's defaults.

    Returns one note that names the options which keep an old value, or none.

    Args:
        routing: also decide ``ROUTING``. Under torchrun, it follows checkpoints that ``previous`` does not know.
    """
    kept = []
    run = run_defaults(previous)
    plain = _of_plain_step(config, previous.plain) if previous.plain and previous.step else {}
    sources = options_set(config)
    for change in CHANGED:
        given = lookup(config, change.option)
        if change.option in sources or (change is ROUTING and not routing):
            continue
        default = change.new if given == change.unset else given
        if change is ROUTING and run is None:
            default = titan.first_routing(config)
        default_of_step = plain.get(change.option, default)
        value = run.value(change) if run is not None and _applies(config, change, run) else default_of_step
        if value != given:
            set_value(config, change.option, value)
        if value == change.old != default:
            kept.append(f"{change.option} = {json.dumps(value)}")
    return [f"the run keeps its old defaults until you set them: {', '.join(kept)}"] if kept else []


def _of_plain_step(config: MonarchTrainer.Config, folder: Path) -> dict[str, Any]:
    """Return the values with which the model and its data stay as they were when TorchTitan saved a step."""
    if options := read_options(folder):  # a step of another run of ours, as the initial state
        stored = options.get(VALUES_KEY, {})
        return {TOKENIZATION.option: tokenization_of(options), ROUTING.option: stored.get(ROUTING.option, ROUTING.old)}
    titan_options = installed.titan_options(config)
    values = {ROUTING.option: ROUTING.old} if titan.has_known_routers(titan_options.model) else {}
    needs_this_package = titan_options.data.name == "local_text" or config.torchtitan.model  # under torchrun, then
    return values if needs_this_package else values | {TOKENIZATION.option: TOKENIZATION.old}


def _applies(config: MonarchTrainer.Config, change: ChangedDefault, run: RunDefaults) -> bool:
    """Return whether the run's value of an option is within the ``scope`` of its change."""
    if change is RAMP:
        momentum = lookup(config, MOMENTUM)
        is_known = change.option in run.stored or run.value(change) == change.old
        return is_known and run.stored.get(MOMENTUM, momentum) == momentum
    if change is PROCESS_GROUP:
        is_known = change.option in run.stored or torch.__version__ >= "2.15"  # compared as versions
        return is_known and run.value(change) == change.old and installed.titan_options(config).may_use_gpus
    return change not in MUON or config.torchtitan.optimizer == "muon"
