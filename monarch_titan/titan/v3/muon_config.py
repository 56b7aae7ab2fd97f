"""Muon in the optimizers' configuration of TorchTitan 0.3; see ``titan/stepping/muon.py``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torchtitan.components.optimizer import ParamGroupConfig

from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.stepping import muon


def optimizer_groups(config: TrainerConfig) -> list[Any]:
    """Return the configured optimizers, each with a ``pattern``."""
    return config.optimizer.param_groups


def use_muon(config: TrainerConfig) -> None:
    """Apply ``torchtitan.optimizer`` in place. A second call changes nothing."""
    if config.torchtitan.optimizer == "muon":
        config.optimizer = muon.with_muon(config.optimizer, _add, config.torchtitan)


def _add(container: Any, model_parts: Sequence[torch.nn.Module]) -> Any:
    division = muon.divide(model_parts, container.param_groups)
    given = division.source.optimizer_kwargs
    default_decay = 0.01 if division.source.optimizer_name == "AdamW" else 0.0
    rates = {"lr": given["lr"], "weight_decay": given.get("weight_decay", default_decay)}
    arguments = muon.ARGUMENTS | rates | {"fused": False, "foreach": False}
    first = ParamGroupConfig(pattern=division.pattern, optimizer_name="DistMuon", optimizer_kwargs=arguments)
    placements = container.optimizer_factory_kwargs_by_name | {"DistMuon": division.placement}
    return replace(container, param_groups=[first, *division.rest], optimizer_factory_kwargs_by_name=placements)
