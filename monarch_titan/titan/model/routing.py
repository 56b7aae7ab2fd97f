"""``torchtitan.routing``: routers that ``transformers`` has too, so that a model with experts can be exported.

TorchTitan 0.3's flavors balance the experts' load with a bias on softmax scores. In ``transformers`` only DeepSeek-V3
has such a bias, on sigmoid scores. Qwen3 and gpt-oss have none, and are balanced by an auxiliary loss.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal

from monarch_titan import titan
from monarch_titan.checkpoints.folder.files import read_options, write_options
from monarch_titan.options.given import lookup, require
from monarch_titan.titan import installed, moves
from monarch_titan.titan.contract import TrainerConfig, blocks_of
from monarch_titan.titan.hf.hugging_face import read_json
from monarch_titan.titan.hf.transformers_config import class_name, has_sigmoid, moe_of
from monarch_titan.titan.saving.checkpoint_reader import VERSION
from monarch_titan.titan.user_code.tree import deep_copy

LOSS_WEIGHT = 1e-3
"""The weight of the auxiliary loss of each layer, as in TorchTitan 0.4's flavors."""

OPTION = "torchtitan.routing"

Routing = Literal["torchtitan", "transformers"]

FAMILIES = {"DeepSeekV3Model": "deepseek_v3", "Qwen3Model": "qwen3_moe", "GptOssModel": "gpt_oss"}
"""TorchTitan's class -> ``model_type`` in ``transformers``."""


def _experts(model: Any) -> list[Any]:
    return list(filter(None, map(moe_of, blocks_of(model)))) if class_name(model) in FAMILIES else []


def has_known_routers(model: Any) -> bool:
    """Return whether ``torchtitan.routing`` applies to a model."""
    return bool(_experts(model))


def with_routers(config: TrainerConfig) -> Any:
    """Return the configuration of the model, or a duplicate with the routers of ``transformers``."""
    options = installed.titan_options(config)
    if _chosen(config) != "transformers" or not has_known_routers(options.model):
        return options.model
    model = deep_copy(options.model)
    for moe in _experts(model):
        if FAMILIES[class_name(model)] == "deepseek_v3":
            installed.routers().use_sigmoid(moe.router)
        else:
            moe.load_balance_coeff = None
            moe.router = installed.routers().with_loss(moe.router, LOSS_WEIGHT, options.step_batch * options.seq_len)
    return model


def _recorded(weights: Path) -> Routing | None:
    """Return the routing that a checkpoint's step or a saved model records."""
    if not (options := read_options(weights)):
        return None
    return "transformers" if lookup(options, OPTION) == "transformers" else "torchtitan"


def _routing_of(weights: Path) -> Routing | None:
    """Return the routing that the weights in a folder were trained with, if that is known."""
    is_published = read_json(weights / "config.json").get("model_type") in FAMILIES.values()
    return "transformers" if is_published else _recorded(weights)


def record_routing(checkpoint: Path, folder: Path) -> None:
    """Record in a weights-only ``folder`` that it needs the routers of ``transformers``, if its checkpoint does."""
    if _recorded(checkpoint) == "transformers":
        write_options(folder, {"torchtitan": {"routing": "transformers"}, VERSION: moves.release().minor})


def first_routing(config: TrainerConfig) -> Routing:
    """Return what ``auto`` means for a new run. Routers that a program has changed stay."""
    if weights := titan.initial_weights(config):
        return _routing_of(Path(weights)) or "torchtitan"
    base = config.torchtitan
    stock = installed.base_configs().base_config(base) if base.config or base.flavor else config
    ours, theirs = (
        {(moe.load_balance_coeff, has_sigmoid(moe.router), moe.router.route_norm) for moe in _experts(model)}
        for model in (installed.titan_options(each).model for each in (config, stock))
    )
    return "transformers" if ours == theirs else "torchtitan"


def _chosen(config: TrainerConfig) -> str | None:
    """Return the routing to train with. Under torchrun, no controller has decided ``auto``."""
    if (routing := config.torchtitan.routing) != "auto":
        return routing
    steps = Path(config.dump_folder, installed.titan_options(config).checkpoint_folder).glob("step-*")
    return next(filter(None, (_recorded(Path(each)) for each in (*steps, titan.initial_weights(config)) if each)), None)


def routing_matters(model: Any) -> bool:
    """Return whether the same weights compute something else with the routers of ``transformers``."""
    if FAMILIES.get(class_name(model)) == "deepseek_v3":
        return not all(has_sigmoid(moe.router) for moe in _experts(model))
    return any(moe.load_balance_coeff for moe in _experts(model))


def check_routing(config: TrainerConfig, weights: Path) -> None:
    """Raise ConfigError if weights were trained with other routers. Loading would not notice."""
    model = installed.titan_options(config).model
    before = _routing_of(weights)
    now = config.torchtitan.routing
    # Published weights have no bias, and one that begins at zero changes nothing.
    gains_bias = FAMILIES.get(class_name(model)) != "deepseek_v3" and (weights / "config.json").is_file()
    same = before is None or now in (before, "auto") or gains_bias or not routing_matters(model)
    require(same, OPTION, f'be "{before}", as for the weights in {str(weights)!r}', now)
