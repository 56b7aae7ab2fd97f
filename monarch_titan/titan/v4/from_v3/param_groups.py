"""The list of optimizers in a file: TorchTitan 0.3's ``param_groups``, or 0.4's ``optimizers`` with a ``name`` each."""

from __future__ import annotations

import dataclasses
import re
from typing import Any

import torch
from torchtitan.components.optim import Adam, AdamW
from torchtitan.config.override import derive

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import NO_EFFECT
from monarch_titan.options.overlay import apply, expressible, field_types, is_plain
from monarch_titan.options.settings import Settings, with_value
from monarch_titan.titan import moved_names
from monarch_titan.titan.configuration.names import OPTIMIZERS
from monarch_titan.titan.v4.from_v3.migration import names_in_0_3
from monarch_titan.titan.v4.models import package_of

CLASSES = {"Adam": Adam.Config, "AdamW": AdamW.Config}
"""The optimizers that a file can create. Others need arguments that are code."""

ARGUMENTS = ("lr", "betas", "eps", "weight_decay")
"""The fields that both pass to torch."""

IMPLEMENTATION = "optimizer.implementation"

IMPLEMENTATIONS: dict[str, dict[str, Any]] = {
    "for-loop": {"fused": False, "foreach": False, "moment_dtype": "parameter"},
    "foreach": {"fused": False, "foreach": True, "moment_dtype": "parameter"},
    "fused": {"fused": True, "foreach": None, "moment_dtype": "parameter"},
    "fused_opt_states_bf16": {"fused": True, "foreach": None, "moment_dtype": "bfloat16"},
}


def name_of(optimizer: Any) -> str:
    return type(optimizer).__qualname__.removesuffix(".Config")


def translate(base: Any, settings: Settings) -> None:
    """Complete the renamed options of each optimizer, so that they mean the same as on TorchTitan 0.3."""
    kinds = [name_of(each) for each in base.optim.optimizer.optimizers]
    if OPTIMIZERS in settings.items:
        tables = settings.value(OPTIMIZERS)
        valid = isinstance(tables, list) and bool(tables) and all(isinstance(each, dict) for each in tables)
        settings.require(valid, OPTIMIZERS, "be a list of tables")
        kinds = ["AdamW"] * len(tables)
        for path in settings.below(OPTIMIZERS):
            if settings.layer(path) < settings.layer(OPTIMIZERS):
                settings.drop(path, f"{settings.keys[OPTIMIZERS]} overrides it")
    chosen = settings.value(IMPLEMENTATION, "", str)
    settings.require(chosen in IMPLEMENTATIONS, IMPLEMENTATION, f"be one of {', '.join(IMPLEMENTATIONS)}")
    for index, kind in enumerate(kinds):
        table = f"{OPTIMIZERS}.{index}"
        name = settings.value(f"{table}.name", kind, str)
        settings.require(f"{table}.pattern" in settings.items, OPTIMIZERS, "have a pattern in each table")
        if settings.keys.get(OPTIMIZERS, OPTIMIZERS) != OPTIMIZERS and name in CLASSES:
            settings.require(f"{table}.lr" in settings.items, OPTIMIZERS, "have optimizer_kwargs.lr in each table")
            settings.default(f"{table}.betas", [0.9, 0.999])  # torch's defaults, which 0.4 replaces
            settings.default(f"{table}.weight_decay", 0.01 if name == "AdamW" else 0.0)
        for option, value in IMPLEMENTATIONS.get(chosen, {}).items():
            path = f"{table}.{option}"
            if hasattr(CLASSES.get(name), option) and settings.layer(path) < settings.layer(IMPLEMENTATION):
                settings.put(IMPLEMENTATION, path, with_value(settings.items[IMPLEMENTATION], value))
        _translate_pattern(base.model, settings, f"{table}.pattern")
    settings.drop(IMPLEMENTATION, "" if len(settings.paths[IMPLEMENTATION]) > 1 else NO_EFFECT)


def _translate_pattern(model: Any, settings: Settings, path: str) -> None:
    """Rewrite a pattern over 0.3's parameter names if it would select other parameters on 0.4."""
    pattern = settings.value(path, ".*", str)
    if pattern == ".*" or settings.keys[path] == path:
        return
    try:
        search = re.compile(pattern).search
    except re.error:
        return  # check_training reports it
    with torch.device("meta"):
        names = [name for name, _ in model.build().named_parameters()]
    module = package_of(model).rpartition(".")[2]
    # 0.3 split wqkv only in the model's state_dict, not for optimizers.
    before = {name: [name] if ".wqkv." in name else names_in_0_3(name, module) for name in names}
    matches = {name: {bool(search(old)) for old in before[name]} for name in names}
    for name, found in matches.items():
        release = moved_names.release().name
        rule = f"match both or neither of {' and '.join(before[name])}, which are one parameter on {release}"
        settings.require(len(found) == 1, path, rule)
    selected = [name for name in names if True in matches[name]]
    if not selected or selected == list(filter(search, names)):
        return
    exact = [re.escape(name) for name in selected]
    in_any_layer = dict.fromkeys(re.sub(r"(?<=\.)\d+(?=\\\.)", r"\\d+", name) for name in exact)
    pattern = f"^({'|'.join(in_any_layer)})$"
    if selected != list(filter(re.compile(pattern).search, names)):
        pattern = f"^({'|'.join(exact)})$"
    settings.items[path] = with_value(settings.items[path], pattern)


def take_optimizers(present: list[Any], settings: Settings) -> list[Any]:
    """Return the optimizers' configurations with the user's options, and remove these from ``settings``."""
    tables = settings.take(OPTIMIZERS)
    optimizers = []
    for index in range(len(tables or present)):
        table = f"{OPTIMIZERS}.{index}"
        old = present[index] if index < len(present) else None
        name = settings.value(f"{table}.name", "AdamW" if tables else name_of(old))
        rule = f"be {' or '.join(CLASSES)} on {moved_names.release().name}, unless the configuration function makes it"
        settings.require(name in (*CLASSES, name_of(old)), f"{table}.name", rule)
        if name in CLASSES and (name != name_of(old) or (tables and type(old) is CLASSES[name])):
            old = CLASSES[name](pattern="") if tables else derive(present[index], CLASSES[name])
        settings.take(f"{table}.name")
        if settings.below(f"{table}.betas"):  # a single item needs a list to go into
            settings.default(f"{table}.betas", list(getattr(old, "betas", ())))
        optimizers.append(apply(old, settings.take_table(table), table))
    for path in settings.below(OPTIMIZERS):
        raise ConfigError(
            f"{settings.keys[path]} must be an option of one of the {len(optimizers)} optimizer(s), counted from 0.",
            option=settings.keys[path],
            where=settings.items[path].where,
        )
    return optimizers


def as_table(optimizer: Any) -> dict[str, Any]:
    """Return the keys that describe an optimizer in a file."""
    hints = field_types(type(optimizer))
    table = {"name": name_of(optimizer)}
    for each in dataclasses.fields(optimizer):
        value = getattr(optimizer, each.name)
        if expressible(hints[each.name]) and is_plain(value) and not (value is None and each.default is None):
            table[each.name] = value
    return table
