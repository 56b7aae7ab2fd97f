"""``torchtitan.routing``: routers that ``transformers`` has too, so that a model with experts can be exported.

TorchTitan 0.3's flavors balance the experts' load with a bias on softmax scores. In ``transformers`` only DeepSeek-V3
has such a bias, on sigmoid scores. Qwen3 and gpt-oss have none, and are balanced by an auxiliary loss.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal

from monarch_titan.checkpoints.folder.step_files import read_options, write_options
from monarch_titan.options.given import lookup
from monarch_titan.titan import moved_names
from monarch_titan.titan.contract import RouterConfigs, TitanOptions, blocks_of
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


def experts_of(model: Any) -> list[Any]:
    return list(filter(None, map(moe_of, blocks_of(model)))) if class_name(model) in FAMILIES else []


def has_known_routers(model: Any) -> bool:
    """Return whether ``torchtitan.routing`` applies to a model."""
    return bool(experts_of(model))


def with_routers(options: TitanOptions, routers: RouterConfigs) -> Any:
    """Return the configuration of the model, or a duplicate with the routers of ``transformers``."""
    if _chosen(options) != "transformers" or not has_known_routers(options.model):
        return options.model
    model = deep_copy(options.model)
    for moe in experts_of(model):
        if FAMILIES[class_name(model)] == "deepseek_v3":
            routers.use_sigmoid(moe.router)
        else:
            moe.load_balance_coeff = None
            moe.router = routers.with_loss(moe.router, LOSS_WEIGHT, options.step_batch * options.seq_len)
    return model


def _recorded(weights: Path) -> Routing | None:
    """Return the routing that a checkpoint's step or a saved model records."""
    if not (options := read_options(weights)):
        return None
    return "transformers" if lookup(options, OPTION) == "transformers" else "torchtitan"


def routing_of(weights: Path) -> Routing | None:
    """Return the routing that the weights in a folder were trained with, if that is known."""
    is_published = read_json(weights / "config.json").get("model_type") in FAMILIES.values()
    return "transformers" if is_published else _recorded(weights)


def record_routing(checkpoint: Path, folder: Path) -> None:
    """Record in a weights-only ``folder`` that it needs the routers of ``transformers``, if its checkpoint does."""
    if _recorded(checkpoint) == "transformers":
        write_options(folder, {"torchtitan": {"routing": "transformers"}, VERSION: moved_names.release().minor})


def _chosen(options: TitanOptions) -> str | None:
    """Return the routing to train with. Under torchrun, no controller has decided ``auto``."""
    if (routing := options.config.torchtitan.routing) != "auto":
        return routing
    steps = Path(options.config.dump_folder, options.checkpoint_folder).glob("step-*")
    return next(filter(None, (_recorded(Path(each)) for each in (*steps, options.initial_weights) if each)), None)


def routing_matters(model: Any) -> bool:
    """Return whether the same weights compute something else with the routers of ``transformers``."""
    if FAMILIES.get(class_name(model)) == "deepseek_v3":
        return not all(has_sigmoid(moe.router) for moe in experts_of(model))
    return any(moe.load_balance_coeff for moe in experts_of(model))
