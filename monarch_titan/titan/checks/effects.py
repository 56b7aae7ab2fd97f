"""Finds the options of ``[torchtitan]`` that have no effect, by looking at the finished configuration."""

from __future__ import annotations

from typing import Any

from torchtitan.models.common.moe import MoE

from monarch_titan.errors import message_of
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.backends import backend_class
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.model.converters import ENABLE
from monarch_titan.titan.model.routing import has_known_routers
from monarch_titan.titan.text.tokenizer import is_stock

NO_EXPERTS = "the model has none of TorchTitan's experts"
NO_EXPERT_PARALLELISM = "it needs a parallelism.expert_parallel_degree above 1"
OWN_MODEL = "the model was built without it; choose it in the function that builds the model"


def unmet_choices(config: TrainerConfig) -> dict[str, str]:
    """Return the reason, by option, for each kernel that is asked for and that the model will not use."""
    base = config.torchtitan
    model = installed.titan_options(config).model
    reasons = {}
    if base.attn_backend:
        reasons["attn_backend"] = _lacks(model, "attn_backend", base.attn_backend)
    if base.moe_comm_backend:
        reason = _lacks(model, "moe_comm_backend", base.moe_comm_backend)
        if reason == OWN_MODEL and installed.titan_options(config).ep == 1:
            reason = NO_EXPERT_PARALLELISM
        reasons["moe_comm_backend"] = reason if _has(model, MoE.Config) else NO_EXPERTS
    for name, table in base.converters.items():
        if name.endswith("_experts") and table.get(ENABLE, True) and not _has(model, MoE.Config):
            reasons[f"converters.{name}"] = NO_EXPERTS
    return {f"torchtitan.{name}": reason for name, reason in reasons.items() if reason}


def options_without_effect(config: TrainerConfig) -> list[str]:
    """Return the unmet choices, and the settings of parts that the run lacks, which every ``config.toml`` lists."""
    base = config.torchtitan
    options = installed.titan_options(config)
    names = []
    if not is_stock(config):
        names.append("tokenization")
    if not has_known_routers(options.model):
        names.append("routing")
    for name, table in base.converters.items():
        if not table.get(ENABLE, True):
            names += [f"converters.{name}.{key}" for key in table if key != ENABLE]
    return [*unmet_choices(config), *(f"torchtitan.{name}" for name in names)]


def _lacks(model: Any, option: str, backend: str) -> str:
    """Return the reason why a model does not use a backend, or ""."""
    try:
        return "" if _has(model, backend_class(option, backend, installed.routers())) else OWN_MODEL
    except ValueError as error:
        return message_of(error)


def _has(model: Any, kind: type) -> bool:
    return hasattr(model, "traverse") and any(model.traverse(kind, recurse=True))
