"""Finds an option or a name of TorchTitan 0.4 in the installed release, by the rows of ``titan_releases.py``.

The code keeps the names of 0.4. Where a later release has changed more than a name, a function asks ``since``.
Only a module that imports TorchTitan may call these functions at its import: before that, a command has yet to put the
working directory on the path, which may hold a source tree of another release.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

from monarch_titan.installation import versions
from monarch_titan.installation.titan_releases import RELEASES, TitanRelease


@functools.cache
def release() -> TitanRelease:
    """Return the row of the imported TorchTitan. Raises ConfigError if it cannot run here."""
    return versions.torchtitan_release()


def since(minor: int) -> bool:
    """Return whether the installed TorchTitan is this minor version or a later one."""
    return release().minor >= minor


def _rows() -> list[TitanRelease]:
    return [each for each in RELEASES if since(each.minor)]


def former_paths() -> list[str]:
    """Return the paths from which options have moved."""
    return [old for row in _rows() for old in row.moved_options]


def path(option: str) -> str:
    """Return the installed release's dotted path of an option."""
    for row in _rows():
        option = row.moved_options.get(option, option)
    return option


def read(config: Any, option: str) -> Any:
    return functools.reduce(getattr, path(option).split("."), config)


def write(config: Any, option: str, value: Any) -> None:
    *sections, name = path(option).split(".")
    setattr(functools.reduce(getattr, sections, config), name, value)


def _moved(dotted: str) -> tuple[str, str]:
    for row in _rows():
        dotted = row.moved_names.get(dotted, dotted)
    home, _, name = dotted.rpartition(".")
    return home, name


def attribute(dotted: str) -> str:
    """Return the installed release's name of a class's attribute."""
    return _moved(dotted)[1]


def imported(dotted: str) -> Any:
    """Return a class or a function of a module below ``torchtitan``."""
    module, name = _moved(dotted)
    return getattr(importlib.import_module(f"torchtitan.{module}"), name)
