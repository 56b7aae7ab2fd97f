"""Chooses ``torchtitan.routing`` for a new run, and refuses weights that were trained with other routers."""

from __future__ import annotations

from pathlib import Path

from monarch_titan.options.given import require
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TrainerConfig
from monarch_titan.titan.hf.transformers_config import class_name, has_sigmoid
from monarch_titan.titan.model.routing import FAMILIES, OPTION, Routing, experts_of, routing_matters, routing_of


def first_routing(config: TrainerConfig) -> Routing:
    """Return what ``auto`` means for a new run. Routers that a program has changed stay."""
    if weights := installed.titan_options(config).initial_weights:
        return routing_of(Path(weights)) or "torchtitan"
    base = config.torchtitan
    stock = installed.base_configs().base_config(base) if base.config or base.flavor else config
    ours, theirs = (
        {(moe.load_balance_coeff, has_sigmoid(moe.router), moe.router.route_norm) for moe in experts_of(model)}
        for model in (installed.titan_options(each).model for each in (config, stock))
    )
    return "transformers" if ours == theirs else "torchtitan"


def check_routing(config: TrainerConfig, weights: Path) -> None:
    """Raise ConfigError if weights were trained with other routers. Loading would not notice."""
    model = installed.titan_options(config).model
    before = routing_of(weights)
    now = config.torchtitan.routing
    # Published weights have no bias, and one that begins at zero changes nothing.
    gains_bias = FAMILIES.get(class_name(model)) != "deepseek_v3" and (weights / "config.json").is_file()
    same = before is None or now in (before, "auto") or gains_bias or not routing_matters(model)
    require(same, OPTION, f'be "{before}", as for the weights in {str(weights)!r}', now)
