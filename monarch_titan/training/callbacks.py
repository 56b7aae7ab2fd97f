"""Turns the entries of ``monarch.callbacks`` into callbacks, checks them, and calls one of their hooks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from monarch_titan.errors import CallbackFailed
from monarch_titan.installation.stock import names_in, with_users_line
from monarch_titan.options.sections import Monarch
from monarch_titan.runtime.import_path import imported, path_of
from monarch_titan.training.callback import Callback

DURING_TRAINING = ("on_step", "on_log", "on_validation", "on_outer_step", "on_heal", "on_end")

Entry: TypeAlias = "str | type[Callback] | Callback"
"""An item of ``monarch.callbacks``."""


def load_callback(path: Entry) -> type[Callback]:
    """Return the class of a callback. Raises any error of its import, or TypeError if it is not a ``Callback``."""
    if isinstance(path, str):
        callback = imported(path)
    elif isinstance(path, Callback):
        callback = type(path)
    else:
        callback = path
    if not (isinstance(callback, type) and issubclass(callback, Callback)):
        raise TypeError("it is not derived from monarch_titan.Callback")
    return callback


def overriding(entries: Iterable[Entry], *methods: str) -> list[Entry]:
    """Return the callbacks that override any of these methods."""
    return [
        entry
        for entry in entries
        if any(getattr(load_callback(entry), name) is not getattr(Callback, name) for name in methods)
    ]


def build_callbacks(config: Monarch, paths: Iterable[Entry]) -> dict[str, Callback]:
    """Instantiate callbacks, keyed by import path. Further objects of the same class also get a number."""
    built: dict[str, Callback] = {}
    for entry in paths:
        path = path_of(entry)
        if isinstance(entry, Callback):
            count = sum(type(each) is type(entry) for each in built.values())
            built[f"{path}[{count}]" if count else path] = entry
        else:
            built[path] = load_callback(entry)(**options(config, path))
    return built


def options(config: Monarch, path: str) -> dict[str, Any]:
    """Return the keyword arguments of a callback."""
    return config.callback_options.get(path.rpartition(".")[2], {})


def call(callbacks: Mapping[str, Callback], method: str, *arguments: Any) -> None:
    """Call a method of each callback in order. Raises CallbackFailed, which names the failing callback.

    During training, ``sys.exit(0)`` stands for ``end_all``.
    """
    for path, callback in callbacks.items():
        try:
            getattr(callback, method)(*arguments)
        except SystemExit as exit_:
            if exit_.code or method not in DURING_TRAINING:
                raise
            callback.end_all()  # one rank cannot leave alone, and the last step has yet to be saved
        except Exception as error:
            raise CallbackFailed(f"{path}.{method} raised {with_users_line(error, is_users=True)}") from error


def unknown_hooks(callback: type[Callback], callers: Iterable[type]) -> list[str]:
    """List the methods that are named like hooks, but that neither the run, the class itself nor ``callers`` call."""
    used = names_in(*callback.__mro__, *callers)
    named = [name for name in dir(callback) if name.startswith("on_") and callable(getattr(callback, name))]
    prefixes = tuple(each for each in used if each.startswith("on_") and each.endswith("_"))  # f"on_{phase}"
    return [name for name in named if not (hasattr(Callback, name) or name in used or name.startswith(prefixes))]
