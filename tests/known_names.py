"""``python -m tests.known_names`` writes the installed TorchTitan's ``names.json``; see ``titan/known_names.py``."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import importlib
import json
from collections.abc import Collection, Iterator
from importlib.util import find_spec
from typing import Any

from monarch_titan import titan
from monarch_titan.config.loader import base_config
from monarch_titan.errors import ConfigError
from monarch_titan.options.overlay import paths
from monarch_titan.options.sections import SECTIONS, Base
from monarch_titan.titan import installed, known_names
from monarch_titan.titan.names import RENAMED
from monarch_titan.titan.registry import makes_config

MODULES = ("llama3", "deepseek_v3", "qwen3", "gpt_oss")

SELECTED = {"dataloader", "validator.dataloader", "tokenizer", "activation_checkpoint", "activation_remat"}
"""Tables whose class a file can select."""


def _functions(module: str) -> list[str]:
    members = vars(importlib.import_module(module)).items()
    return [name for name, member in members if makes_config(member) and member.__module__ == module]


def _bases() -> Iterator[Base]:
    """Yield each configuration function, and each module's model with default options."""
    yield from (Base(module="monarch_titan", config=name) for name in _functions("monarch_titan.config_registry"))
    for module in MODULES:
        yield Base(module=module, flavor="debugmodel")
        if titan.version() == "v3":
            functions = {module: _functions(f"torchtitan.models.{module}.config_registry")}
        else:
            from monarch_titan.titan.v4.from_v3.presets import PRESETS

            recipes = [f"torchtitan_recipes.{package}.{module}" for package in ("models", "tests.models")]
            functions = {module: list(PRESETS[module])} | {
                name: _functions(name) for name in recipes if find_spec(name)
            }
        yield from (Base(module=name, config=each) for name in functions for each in functions[name])


def _without_code(config: Any) -> Any:
    """Return a configuration without its model, and with the sections that are None while they are off."""
    config = copy.copy(config)
    setattr(config, installed.titan_options(config).model_option, None)
    if titan.version() == "v4":
        from monarch_titan.titan.v4.components import CheckpointManager, Validator

        config.checkpointer = config.checkpointer or CheckpointManager.Config()
        config.validator = config.validator or Validator.Config()
    return config


def _tables(config: Any, table: str = "") -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the path and the keys of a dataclass, and of those inside it that keep their class."""
    keys = tuple(path for path in paths(config) if "." not in path)
    yield table, keys
    for key in keys:
        path = f"{table}.{key}".lstrip(".")
        if dataclasses.is_dataclass(getattr(config, key)) and path not in (*SELECTED, *SECTIONS):
            yield from _tables(getattr(config, key), path)


def content(only: Collection[str] = ()) -> dict[str, Any]:
    """Return what the file must hold, for ``only`` these bases or for all that this host can build."""
    configs = {}
    for base in _bases():
        if (name := f"{base.module}:{base.config}") in only or not only:
            with contextlib.suppress(ConfigError):  # it needs a GPU or a package that is not installed
                configs[name] = _without_code(base_config(base))
    usual = dict(_tables(configs["llama3:"]))
    others = {name: dict(_tables(config)) for name, config in configs.items()}
    bases = [name for name, tables in others.items() if tables[""] == usual[""]]
    closed = [table for table, keys in usual.items() if all(others[name].get(table) == keys for name in bases)]
    if titan.version() == "v4":
        closed += ["compile", *(old for old, new in RENAMED.items() if new in closed)]
    native = titan.native_paths() | {path.partition(".")[0] for path in titan.native_paths()}
    in_order = dict.fromkeys([*(path for path in paths(configs["llama3:"]) if path in native), *sorted(native)])
    names = [path for path in in_order if path in SECTIONS or path.partition(".")[0] not in SECTIONS]
    return {"sources": known_names.source_digest(), "bases": bases, "closed": closed, "names": names}


if __name__ == "__main__":
    titan.install_cpu_device()
    known_names.file().write_text(json.dumps(content(), indent=1) + "\n", encoding="utf-8")
