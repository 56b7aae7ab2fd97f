"""Fits the schedule that ``torchtitan.model`` has chosen for a whole run to a later phase."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.errors import ConfigError
from monarch_titan.resume.data import list_data
from monarch_titan.resume.one_time_options import SCHEDULE, fresh_exclusions
from monarch_titan.resume.source_tokens import tokens_in, training_sources
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def fit_to_phase(config: MonarchTrainer.Config, point: ResumePoint, chosen: Collection[str]) -> list[str]:
    """Give a phase a warm-up of at most a tenth of its steps, and one pass the length of its data. Returns notes.

    Args:
        chosen: the result of ``chosen_for_model``.
    """
    options = installed.titan_options(config)
    if not (options.checkpoints and point.step and chosen):
        return []
    excluded = fresh_exclusions(config, point, chosen)
    begins = SCHEDULE in excluded
    if not (start := point.planned_step if begins else point.record.schedule_start):
        return []
    if "total_steps" in chosen and options.schedule_steps:
        kept = point.record.one_time.schedule.get("total_steps")
        left = _steps_of_data(config, point, reads_anew="dataloader" in excluded) if begins else kept
        options.schedule_steps = left or options.schedule_steps
    steps = options.schedule_steps or options.steps - start
    if "warmup_steps" in chosen:
        options.schedule.warmup_steps = max(0, min(options.schedule.warmup_steps, steps // 10))
    return [f"the phase from step {start} has {steps} steps, with a warm-up of {options.schedule.warmup_steps}"]


def _steps_of_data(config: MonarchTrainer.Config, point: ResumePoint, *, reads_anew: bool) -> int:
    """Return the steps that the unread data roughly takes, or 0."""
    options = installed.titan_options(config)
    read = {} if reads_anew else {each.path: each.tokens for each in point.record.sources}
    with contextlib.suppress(ConfigError):  # the checks report it
        sources = training_sources(config, list_data(config, point))
        tokens = sum(
            max(0, tokens_in(config, each, listed) - read.get(listed.path or "", 0)) for each, listed in sources
        )
        return math.ceil(tokens / max(1, options.step_batch * options.seq_len * config.monarch.num_replicas))
    return 0
