"""This package's version, and the old names of released modules, options and commands, which keep working.

An old name is translated where it enters the program. All other code, and all output, uses the new name only.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
from abc import ABCMeta
from collections.abc import Callable
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

VERSION = "0.2.0"
"""The same as in pyproject.toml."""

MOVED = {
    "monarch_titan.config.sections": "monarch_titan.options.sections",
    "monarch_titan.control.signals": "monarch_titan.control.requests",
    "monarch_titan.data.byte_tokenizer": "monarch_titan.titan.byte_tokenizer",
    "monarch_titan.data.local_text": "monarch_titan.titan.text_loader",
    "monarch_titan.options.errors": "monarch_titan.errors",
    "monarch_titan.options.watching": "monarch_titan.options.sections",
    "monarch_titan.training.data": "monarch_titan.titan.text_loader",
    "monarch_titan.training.tokenizer": "monarch_titan.titan.byte_tokenizer",
    "monarch_titan.view.summary": "monarch_titan.monitor.summary",
}
"""Former homes of the classes that the public API takes, returns or raises."""

STALE_OVERRIDES = "monarch_titan.training.cpu."
"""Prefix of entries of ``override.imports`` in a stored ``config.toml``. Trainers add their successors themselves."""

RENAMED = {
    "float8_comm.dispatch": "float8_comm.expert_dispatch",
    "float8_comm.replicas": "float8_comm.between_replicas",
    "monarch.address": "monarch.controller_address",
    "monarch.check_replicas": "monarch.compare_replicas",
    "monarch.gpu": "monarch.target_gpu",
    "monarch.hosts": "monarch.ssh",
    "monarch.kubernetes.claim": "monarch.kubernetes.pvc",
    "monarch.kubernetes.queue": "monarch.kubernetes.kueue_queue",
    "monarch.lighthouse.join_timeout_ms": "monarch.lighthouse.max_join_wait_ms",
    "monarch.quorum_timeout_seconds": "monarch.max_quorum_wait_seconds",
    "monarch.recovery.hang_seconds": "monarch.recovery.hang_timeout_seconds",
    "monarch.recovery.hang_steps": "monarch.recovery.hang_timeout_factor",
    "monarch.recovery.pause_seconds": "monarch.recovery.stall_timeout_seconds",
    "monarch.share_validation": "monarch.shard_validation",
}
"""Options and sections. Only the last part of a path may change."""

RENAMED_VALUES = {("monarch.scheduler", "hosts"): "ssh"}

FORMER_DEFAULTS = {
    ("monarch.lighthouse.join_timeout_ms", "60000"): None,
    ("monarch.quorum_timeout_seconds", "600"): 86_400,
}
"""Old name and value -> today's default. Stored ``config.toml`` files contain these values, which are too short."""

MOVED_CONFIGS = {
    ("monarch_titan", "llama3_debugmodel"): "llama3",
    ("monarch_titan", "deepseek_v3_debugmodel"): "deepseek_v3",
}
"""``torchtitan.module`` and ``torchtitan.config`` -> the module that has this configuration function."""

RENAMED_COMMANDS = {"host": "join", "render": "manifests"}


class MovedModules(MetaPathFinder, Loader):
    """Imports the modules of ``MOVED``."""

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if fullname in MOVED:
            return ModuleSpec(fullname, self)
        if any(old.startswith(f"{fullname}.") for old in MOVED):  # a folder that no longer exists
            return ModuleSpec(fullname, None, is_package=True)
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


def new_path(path: str) -> str:
    """Return the current dotted path of an option or a section."""
    for old, new in RENAMED.items():
        if f"{path}.".startswith(f"{old}."):
            return new + path.removeprefix(old)
    return path


def new_value(path: str, value: Any) -> Any:
    """Return the current spelling of an option's value."""
    return RENAMED_VALUES.get((path, value), value) if isinstance(value, str) else value


def meant_value(old_path: str, value: Any) -> Any:
    """Return the value that an option takes if it is set under its old name."""
    return FORMER_DEFAULTS.get((old_path, str(value)), value)


def renamed_keys(section: str) -> dict[str, str]:
    """Return the old and new names of the keys directly in a section."""
    pairs = [(old, new) for old, new in RENAMED.items() if old.rpartition(".")[0] == section]
    return {old.rpartition(".")[2]: new.rpartition(".")[2] for old, new in pairs}


class OldNames(ABCMeta):
    """Metaclass of a section's dataclass that accepts old names as attributes and as constructor keywords.

    Unlike a decorator, it also covers users' subclasses, including those that redefine a field under its old name.
    """

    SECTION: str
    """Dotted path of the section, set by the dataclass."""

    def __init__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **keywords: Any) -> None:
        super().__init__(name, bases, namespace, **keywords)
        keys = renamed_keys(cls.SECTION)
        cls.__annotations__ = {keys.get(key, key): hint for key, hint in inspect.get_annotations(cls).items()}
        for old, new in keys.items():
            if old in namespace and not isinstance(namespace[old], _Alias):
                setattr(cls, new, namespace[old])
            setattr(cls, old, _Alias(f"{cls.SECTION}.{old}", new))
        if not bases:
            type.__setattr__(cls, "__setattr__", _set_new_value)

    def __setattr__(cls, name: str, value: Any) -> None:
        # @dataclass assigns the __init__ that it generates.
        super().__setattr__(name, _with_old_keywords(value, cls.SECTION) if name == "__init__" else value)


class _Alias:
    """An attribute that reads and writes another one."""

    def __init__(self, old_path: str, name: str) -> None:
        self._old_path, self._name = old_path, name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else getattr(instance, self._name)

    def __set__(self, instance: object, value: Any) -> None:
        setattr(instance, self._name, meant_value(self._old_path, value))


def _set_new_value(self: Any, name: str, value: Any) -> None:
    object.__setattr__(self, name, new_value(f"{self.SECTION}.{name}", value))


def _with_old_keywords(init: Callable[..., None], section: str) -> Callable[..., None]:
    keys = renamed_keys(section)

    @functools.wraps(init)
    def wrapper(self: object, *arguments: Any, **options: Any) -> None:
        for old in keys.keys() & options.keys():
            # The old name wins: dataclasses.replace() also passes the previous value, under the new name.
            options[keys[old]] = meant_value(f"{section}.{old}", options.pop(old))
        init(self, *arguments, **options)

    return wrapper
