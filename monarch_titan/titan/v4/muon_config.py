"""Muon in the optimizers' configuration of TorchTitan 0.4; see ``titan/stepping/muon.py``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torchtitan.components.optim import DistMuon

from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.stepping import muon


def optimizer_groups(config: TrainerConfig) -> list[Any]:
    return config.optim.optimizer.optimizers


def use_muon(config: TrainerConfig) -> None:
    if config.torchtitan.optimizer == "muon":
        optimizer = muon.with_muon(config.optim.optimizer, _add, config.torchtitan)
        config.optim = replace(config.optim, optimizer=optimizer)


def _add(container: Any, model_parts: Sequence[torch.nn.Module]) -> Any:
    division = muon.divide(model_parts, container.optimizers)
    rates = {"lr": division.source.lr, "weight_decay": division.source.weight_decay}
    first = DistMuon.Config(pattern=division.pattern, **muon.ARGUMENTS, **rates, **division.placement)
    return replace(container, optimizers=[first, *division.rest])
