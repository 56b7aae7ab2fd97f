"""What a checkpoint records of its model, because ``config.toml`` lacks what a program has changed in Python."""

from __future__ import annotations

import dataclasses
import re
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from torchtitan.config import Configurable

from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import Base
from monarch_titan.titan import installed, moved_names
from monarch_titan.titan.hf.backend import is_backend
from monarch_titan.titan.hf.hugging_face import write_json
from monarch_titan.titan.hf.transformers_config import SWIGLU_LIMIT, try_describe
from monarch_titan.titan.model.trained_model import adapter_scales, modules_of, own_modules

RECORD = "trained_model"
"""The key among a checkpoint's options."""


FORMULAS = re.compile("Norm|RoPE|Sigmoid|Softmax|GLU|SiLU|GELU")
"""Matches the names of classes that define a formula, so that another class in their place changes the outputs.

Other classes, such as attention kernels, are only different ways to compute the same result.
"""


CONSTANTS = (
    *("eps", "elementwise_affine", "theta", "scaling", "sliding_window_size", moved_names.attribute(SWIGLU_LIMIT)),
    *("score_func", "route_norm", "route_scale", "top_k"),
)
"""Options of modules that change what the same weights compute."""


def model_record(model: Any) -> dict[str, Any]:
    """Return the entry of a checkpoint's options for a model's configuration.

    It has ``adapters``, module -> scale; ``config``, from ``describe``; and ``change``, the first reason why that does
    not describe the model, or an empty string.
    """
    modules = {name: (module, kind) for name, module, kind in modules_of(model)}
    own = next(own_modules(modules), "")
    config = None if own else try_describe(model)
    change = own or (next(_differences(modules, config), "") if config and not is_backend(model) else "")
    return {RECORD: {"adapters": adapter_scales(model), "config": config, "change": change}}


def _differences(modules: Mapping[str, tuple[Any, type]], config: Mapping[str, Any]) -> Iterator[str]:
    """Compare a model of stock modules with the one that its ``config.json`` builds. Kernels and layouts may differ."""
    with tempfile.TemporaryDirectory() as folder:
        write_json(Path(folder, "config.json"), dict(config))
        try:
            stock = installed.titan_options(installed.base_configs().base_config(Base(model=folder))).model
        except ConfigError:  # transformers has models that TorchTitan cannot build
            return
    expected = {name: (module, kind) for name, module, kind in modules_of(stock)}
    for name in [*expected, *(modules.keys() - expected.keys())]:
        (module, kind), (stock_module, stock_kind) = (each.get(name, (None, None)) for each in (modules, expected))
        ours, theirs = (getattr(each, "__name__", "") for each in (kind, stock_kind))
        if FORMULAS.search(f"{ours} {theirs}") and not (kind and stock_kind and issubclass(kind, stock_kind)):
            yield f"{name} is {ours or 'missing'}, where transformers has {theirs or 'nothing'}"
        for option in CONSTANTS if module is not None and stock_module is not None else ():
            value = getattr(module, option, None)
            stock_value = getattr(stock_module, option, None)
            # transformers fixes the eps of DeepSeek's latent norms at 1e-6, and TorchTitan's flavors have 1e-5.
            latent = option == "eps" and "kv_lora_rank" in config and name.endswith(("q_norm", "kv_norm"))
            negligible = latent and all(isinstance(eps, float) and eps <= 1e-5 for eps in (value, stock_value))
            is_module = isinstance(value, Configurable.Config)  # it is compared under its own name
            if value != stock_value and not (negligible or is_module):
                yield f"{name}.{option} is {value}, where transformers has {stock_value}"
    yield from _uneven_layers(modules, expected)


def _uneven_layers(modules: Mapping[str, tuple[Any, type]], expected: Mapping[str, tuple[Any, type]]) -> Iterator[str]:
    """Yield the numbers and switches that differ between layers, although ``config.json`` has one for all of them."""
    first: dict[tuple[str, str, object], tuple[str, object]] = {}
    for name, (stock_module, _) in expected.items():
        for option in (each.name for each in dataclasses.fields(stock_module)) if name in modules else ():
            value = getattr(modules[name][0], option, None)
            stock_value = getattr(stock_module, option)
            if isinstance(value, int | float) and isinstance(stock_value, int | float | None):
                other, usual = first.setdefault((re.sub(r"\d+", "", name), option, stock_value), (name, value))
                if value != usual:
                    yield f"{name}.{option} is {value} and {other}.{option} is {usual}, but transformers has one value"


def changed_fields(before: Mapping[str, Any] | None, now: Mapping[str, Any] | None) -> list[tuple[str, Any, Any]]:
    """Return the name and both values of each field in which two results of ``describe`` compute differently."""
    if not (before and now):
        return []
    is_of_backend = "transformers_version" in now  # each version of transformers gives such a model further fields
    fields = before.keys() & now.keys() if is_of_backend else {*before, *now}
    names = sorted(fields - {"max_position_embeddings", "tie_word_embeddings"})
    return [(name, before.get(name), now.get(name)) for name in names if before.get(name) != now.get(name)]
