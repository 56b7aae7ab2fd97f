"""Finds the functions and classes that a user's code has put into torch or TorchTitan."""

from __future__ import annotations

import linecache
import re
import sys
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from monarch_titan.stock import file_of, has_released_name, is_stock_module, package_of, users_modules

LIBRARIES = ("torch", "torchtitan", "torchtitan_recipes")
"""The packages that are searched for patches."""


class Patch(NamedTuple):
    """An attribute of a library's module that holds code from the module ``source``."""

    module: str
    attribute: str
    source: str

    def __str__(self) -> str:
        return f"{self.module}.{self.attribute}"


def is_installed(module: str) -> bool:
    """Return whether an imported module comes from an installed package."""
    return "-packages/" in file_of(module)


def modules_in(*packages: str) -> list[str]:
    """Return the names of the imported modules of some packages."""
    prefixes = tuple(f"{package}." for package in packages)
    return [name for name in list(sys.modules) if name in packages or name.startswith(prefixes)]


def find_patches(modules: Iterable[str]) -> set[Patch]:
    """Return the patches in the stock ones of these modules, their classes and their registries.

    Changed constants are not found.
    """
    found = {
        Patch(module, attribute, source)
        for module in filter(is_stock_module, modules)
        for attribute, value in _attributes(module)
        for source in users_modules(value)
        if source in sys.modules and not has_released_name(source)  # a fork's edited module is imported, not patched in
        if not (package_of(module) == "torch" and _is_library(source))  # libraries register much in torch
    }
    uses = {(patch.module, package_of(patch.source)) for patch in found}
    dependencies = {package for module, package in uses if package not in LIBRARIES and _imports(module, package)}
    return {patch for patch in found if package_of(patch.source) not in dependencies}


def torch_settings() -> dict[str, object]:
    """Return torch's global settings that change results."""
    import torch

    return {
        "torch.backends.cuda.matmul.fp32_precision": torch.backends.cuda.matmul.fp32_precision,
        "torch.backends.cudnn.benchmark": torch.backends.cudnn.benchmark,
        "torch.set_default_dtype": str(torch.get_default_dtype()),
        "torch.use_deterministic_algorithms": torch.are_deterministic_algorithms_enabled(),
    }


def _attributes(module: str) -> Iterator[tuple[str, Any]]:
    # Not isinstance: it reads __class__, which lazy and deprecated objects answer with an import or a warning.
    for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
        yield name, value
        if issubclass(type(value), type) and value.__module__ == module:
            yield from ((f"{name}.{key}", member) for key, member in list(vars(value).items()))
        elif issubclass(type(value), dict) and _is_registry(module, name):
            yield from ((name, entry) for entry in list(value.values()))


def _is_registry(module: str, name: str) -> bool:
    """Return False for the dictionaries that are caches, or Python's own."""
    if package_of(module) == "torch":
        return name.startswith("_global_")  # the hooks of all modules and optimizers
    return not name.startswith("__") and "cache" not in name.lower()


def _is_library(module: str) -> bool:
    if not file_of(module):
        return module != "__main__"
    return is_installed(module) and package_of(module) not in LIBRARIES


def _imports(module: str, package: str) -> bool:
    statement = re.compile(rf"\s*(from|import) {re.escape(package)}\b")
    return any(map(statement.match, linecache.getlines(file_of(module))))
