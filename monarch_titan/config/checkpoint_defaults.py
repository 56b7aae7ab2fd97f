"""Turns checkpoints on for a run that says nothing about them."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import TYPE_CHECKING

from monarch_titan.config.origins import CHECKPOINTS, options_set
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.names import current_name

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

LOCAL_DEFAULTS = {"keep_latest_k": 2, "last_save_model_only": False}
"""For one host's disk. TorchTitan's ten checkpoints and its last model would take 3.2 TB for Llama 8B on 4 replicas."""


def needs_checkpoints(config: MonarchTrainer.Config, sources: Mapping[str, str]) -> bool:
    """Return whether a run would save nothing, although the user has not turned checkpoints off."""
    return CHECKPOINTS not in sources and not installed.titan_options(config).checkpoints


def turn_on_checkpoints(config: MonarchTrainer.Config) -> None:
    """Let a run save its model unless the user has decided otherwise, in place."""
    sources = options_set(config)
    if not needs_checkpoints(config, sources):
        return
    installed.options().complete_components(config, checkpoints=True)
    if config.monarch.scheduler != "local":
        return
    section = installed.titan_options(config).checkpoint_options
    defaults = {each.name: each.default for each in dataclasses.fields(section)}
    given = set(map(current_name, sources))
    for name, value in LOCAL_DEFAULTS.items():
        if current_name(f"checkpoint.{name}") not in given and getattr(section, name) == defaults[name]:
            setattr(section, name, value)
    section.last_save_model_only |= section.last_save_in_hf  # TorchTitan requires both
