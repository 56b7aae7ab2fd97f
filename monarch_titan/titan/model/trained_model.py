"""How a trained model differs from TorchTitan's stock one: LoRA adapters, and changed modules.

Checkpoints record this, because ``config.toml`` does not know what a program has changed in Python.
"""

from __future__ import annotations

import dataclasses
import re
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torchtitan.config import Configurable

from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import Base
from monarch_titan.titan import installed, moves
from monarch_titan.titan.compat import owner
from monarch_titan.titan.hf.backend import is_backend
from monarch_titan.titan.hf.hugging_face import write_json
from monarch_titan.titan.hf.safetensors_folder import DOWN, UP
from monarch_titan.titan.hf.transformers_config import SWIGLU_LIMIT, try_describe
from monarch_titan.upstream.stock import has_released_name, is_stock_module

RECORD = "trained_model"
"""The key among a checkpoint's options."""


FORMULAS = re.compile("Norm|RoPE|Sigmoid|Softmax|GLU|SiLU|GELU")
"""Matches the names of classes that define a formula, so that another class in their place changes the outputs.

Other classes, such as attention kernels, are only different ways to compute the same result.
"""

CONSTANTS = (
    *("eps", "elementwise_affine", "theta", "scaling", "sliding_window_size", moves.attribute(SWIGLU_LIMIT)),
    *("score_func", "route_norm", "route_scale", "top_k"),
)
"""Options of modules that change what the same weights compute."""


def _modules(model: Any) -> Iterator[tuple[str, Any, type]]:
    """Yield the name, the configuration and the class of each module."""
    for name, module, *_ in model.traverse(Configurable.Config, recurse=True):
        if isinstance(kind := owner(type(module)), type):
            yield name, module, kind


def adapter_scales(model: Any) -> dict[str, float]:
    """Return module -> scale for the LoRA adapters in a model's configuration."""
    lora = ((name, module) for name, module, kind in _modules(model) if kind.__name__.startswith("LoRA"))
    return {
        name: module.alpha / module.rank
        for name, module in lora
        if hasattr(module, "alpha") and getattr(module, "rank", 0)
    }


def built_adapters(scales: Mapping[str, float]) -> dict[str, float]:
    """Add the names of built modules to ``adapter_scales``. TorchTitan 0.3 builds ``wk`` and ``wv`` from ``wkv``."""
    shared = {name.removesuffix("wkv"): scale for name, scale in scales.items() if name.endswith(".wkv")}
    return {parent + name: scale for parent, scale in shared.items() for name in ("wk", "wv")} | dict(scales)


def own_parts(model: Any) -> tuple[list[str], dict[str, float]]:
    """Return what only a program can add to a model's configuration: modules of its own classes, and its adapters."""
    return list(_own_modules({name: (module, kind) for name, module, kind in _modules(model)})), adapter_scales(model)


def model_record(model: Any) -> dict[str, Any]:
    """Return the entry of a checkpoint's options for a model's configuration.

    It has ``adapters``, module -> scale; ``config``, from ``describe``; and ``change``, the first reason why that does
    not describe the model, or an empty string.
    """
    modules = {name: (module, kind) for name, module, kind in _modules(model)}
    own = next(_own_modules(modules), "")
    config = None if own else try_describe(model)
    change = own or (next(_differences(modules, config), "") if config and not is_backend(model) else "")
    return {RECORD: {"adapters": adapter_scales(model), "config": config, "change": change}}


def _own_modules(modules: Mapping[str, tuple[Any, type]]) -> Iterator[str]:
    for name, (_, kind) in modules.items():
        for base in kind.__mro__:
            if not (is_stock_module(base.__module__) or has_released_name(base.__module__)):
                yield f"{name or 'the model'} is a {base.__module__}.{base.__qualname__}, which transformers lacks"


def _differences(modules: Mapping[str, tuple[Any, type]], config: Mapping[str, Any]) -> Iterator[str]:
    """Compare a model of stock modules with the one that its ``config.json`` builds. Kernels and layouts may differ."""
    with tempfile.TemporaryDirectory() as folder:
        write_json(Path(folder, "config.json"), dict(config))
        try:
            stock = installed.titan_options(installed.base_configs().base_config(Base(model=folder))).model
        except ConfigError:  # transformers has models that TorchTitan cannot build
            return
    expected = {name: (module, kind) for name, module, kind in _modules(stock)}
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


def merge_adapters(
    tensors: Mapping[str, torch.Tensor], scales: Mapping[str, float], model: torch.nn.Module
) -> dict[str, torch.Tensor]:
    """Return the tensors of a checkpoint with each LoRA adapter among them added to its weights, in float32.

    Args:
        scales: the result of ``built_adapters``.
        model: on the meta device. Its ``state_dict`` gives each update the layout of the saved weight, which may be
            split into several tensors.
    """
    merged = dict(tensors)
    for name in [name.removesuffix(DOWN) for name in tensors if name.endswith(DOWN)]:
        down = merged.pop(name + DOWN).float()
        up = merged.pop(name + UP).float()
        experts = down.shape[:-2] if up.ndim > 2 else ()  # with "shared_outer", all experts have one up projection
        update = scales[name] * up.reshape(*experts, -1, down.shape[-2]) @ down
        for stored, delta in _as_stored(model, name, update).items():
            merged[stored] = merged[stored].float() + delta
    return merged


def _as_stored(model: torch.nn.Module, name: str, weight: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the entries of a state dict that one module's weight turns into."""
    if weight.is_meta:
        return {}
    module = model.get_submodule(name)
    layer = ".".join(name.split(".")[:2]) if "." in name else name
    original = module.weight
    assert isinstance(original, torch.nn.Parameter)
    module.weight = torch.nn.Parameter(weight.view(original.shape), requires_grad=False)
    try:
        state = model.get_submodule(layer).state_dict(prefix=f"{layer}.")
    finally:
        module.weight = original
    return {key: tensor for key, tensor in state.items() if not tensor.is_meta}
