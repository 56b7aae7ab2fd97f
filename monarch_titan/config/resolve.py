"""Fills in all defaults in a copy of a configuration, for every command. The original never changes."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.config.checkpoint_defaults import turn_on_checkpoints
from monarch_titan.config.copies import copy_config
from monarch_titan.config.defaults import validate_at_outer_steps
from monarch_titan.config.kept_options import keep_options
from monarch_titan.config.origins import PYTHON, options_chosen
from monarch_titan.config.outer_momentum import drop_outer_momentum
from monarch_titan.config.program import complete
from monarch_titan.options.overlay import check_types
from monarch_titan.options.sections import SECTIONS
from monarch_titan.resume.data import local_loaders
from monarch_titan.resume.previous import previous_of
from monarch_titan.titan import installed
from monarch_titan.titan.user_code.calls import fit_to_replica

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


@dataclass(frozen=True, kw_only=True, slots=True)
class ResolvedConfig:
    """A configuration for one start, which may change it further."""

    config: MonarchTrainer.Config
    previous: ResumePoint
    notes: list[str]
    """Notes on defaults that a program may not expect."""
    kept: list[str]
    """Notes on options that the run keeps as it was trained."""
    chosen: list[str]
    """The options that the user has set. The values of this package's recipes are not among them."""


def resolve(
    original: MonarchTrainer.Config, previous: ResumePoint = NEW_RUN, *, torchrun: bool = False
) -> ResolvedConfig:
    """Fill in each option that is not set, from the other options and the run that resumes. Raises ConfigError.

    Args:
        torchrun: this process is a rank without a controller. Checkpoints, the seed and the routers stay as they are.
    """
    config = copy_config(original) if torchrun else with_checkpoints(original)
    options = installed.titan_options(config)
    notes = []
    if previous.plain is not None and not previous.step:  # TorchTitan's seed checkpoint has only weights
        loading = installed.titan_options(config).checkpoint_options
        loading.initial_load_path = str(previous.plain)
        loading.initial_load_model_only = True
        notes.append(f"the initial weights are those of TorchTitan's seed checkpoint, {previous.plain}")
    chosen = options_chosen(config)
    notes += complete(config, NEW_RUN if previous.plain else previous)
    if not torchrun:
        fit_to_replica(config)
        drop_outer_momentum(config, chosen, previous)
        notes += validate_at_outer_steps(config)
    if options.seed is None and not torchrun:
        options.seed = 0  # replicas must start equal, and TorchTitan would draw a different seed for each
    for data in local_loaders(config):
        data.loader.place_in(data.section, options.seed or 0)
    if config.monarch.save_inner_optimizer == "auto":
        config.monarch.save_inner_optimizer = "once"
    kept = keep_options(config, previous, routing=not torchrun)
    return ResolvedConfig(config=config, previous=previous, notes=notes, kept=kept, chosen=chosen)


def with_checkpoints(original: MonarchTrainer.Config) -> MonarchTrainer.Config:
    """Return a copy of the configuration, resolved just far enough to find the checkpoint to resume from.

    Raises ConfigError for an option of a wrong type.
    """
    config = copy_config(original)
    for each in dataclasses.fields(config):
        if each.name != installed.titan_options(config).model_option:
            check_types(getattr(config, each.name), each.name, PYTHON, strict=each.name in SECTIONS)
    turn_on_checkpoints(config)
    return config


@contextlib.contextmanager
def resolving(original: MonarchTrainer.Config, *, bucket: bool = True) -> Generator[ResolvedConfig]:
    """Find the previous run and resolve, for a command that starts nothing. See ``previous_of``."""
    with previous_of(with_checkpoints(original), bucket=bucket) as previous:
        yield resolve(original, previous)
