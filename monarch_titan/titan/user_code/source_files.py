"""Finds the user's Python files at the start of a run, also those that only a rank will import, and much later."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from monarch_titan.installation.stock import OWN_PACKAGE, file_of, is_stock, is_stock_module, package_of
from monarch_titan.runtime.frozen_sources import FrozenSources
from monarch_titan.titan.user_code import tree
from monarch_titan.titan.user_code.patches import LIBRARIES, PROGRAM, is_installed

MOST_ENTRIES = 10_000
"""The files and folders that are looked at outside of packages. A working folder may also have millions with data."""


def users_files(config: Any) -> dict[str, str]:
    """Return module -> file for the imported modules that a user may edit. Installed libraries are not among them."""
    packages = {package_of(config.torchtitan.module), *LIBRARIES}

    def may_be_edited(module: str) -> bool:
        package = package_of(module)
        if is_installed(module):
            return package in packages and not is_stock_module(module)
        return package not in (OWN_PACKAGE, *PROGRAM) and not file_of(module).startswith(os.path.dirname(os.__file__))

    return {name: file_of(name) for name in list(sys.modules) if file_of(name).endswith(".py") and may_be_edited(name)}


def freeze(config: Any) -> FrozenSources:
    """Read the user's files. A job without any code of the user has none."""
    imported = {name: os.path.realpath(file) for name, file in users_files(config).items()}
    if not imported and all(is_stock(node) for _, node in tree.walk(config)):
        return FrozenSources()
    own = (name for name in imported if "." not in name and not (is_installed(name) and name in LIBRARIES))
    packages = [Path(imported[name]).parent for name in own if Path(imported[name]).stem == "__init__"]
    on_path = [Path(each).resolve() for each in map(str, sys.path) if "/lib/python" not in each]
    files = {}
    for file in {*imported.values(), *_python_files([*packages, *on_path])}:
        with contextlib.suppress(OSError):
            files[file] = zlib.compress(Path(file).read_bytes(), 1)
    return FrozenSources(files, {name: file for name, file in imported.items() if file in files})


def _python_files(roots: Iterable[Path]) -> Iterator[str]:
    """Yield the files that can be imported from some folders, the nearest first."""
    roots = list(dict.fromkeys(roots))
    folders = deque(roots)
    seen = set(roots)
    left = MOST_ENTRIES
    while folders:
        folder = folders.popleft()
        is_code = folder in roots or os.path.exists(folder / "__init__.py")
        if not is_code and (left <= 0 or os.path.exists(folder / "pyvenv.cfg")):
            continue
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in itertools.islice(entries, None if is_code else left):
                left -= not is_code
                name = entry.name
                if name.endswith(".py") and name.removesuffix(".py").isidentifier() and entry.is_file():
                    yield os.path.realpath(entry)
                is_package = name.isidentifier() and name not in (OWN_PACKAGE, "__pycache__") and entry.is_dir()
                if is_package and (below := Path(entry).resolve()) not in seen:
                    seen.add(below)
                    folders.append(below)
