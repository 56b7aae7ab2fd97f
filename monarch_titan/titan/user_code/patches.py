"""Finds what a user's code has put into torch, TorchTitan or another of the user's modules."""

from __future__ import annotations

import functools
import linecache
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from monarch_titan.installation.stock import (
    BASE_OF_LAYERS,
    OWN_PACKAGE,
    file_of,
    has_released_name,
    is_stock_module,
    package_of,
    users_modules,
)
from monarch_titan.titan.user_code.rebinding import rebound

LIBRARIES = ("torch", "torchtitan", "torchtitan_recipes")
"""The packages that are searched for patches."""

PROGRAM = ("__main__", "__mp_main__")
"""The two names of the running program. Ranks do not run it."""

LAYERS = ("torch.nn", "torch.nn.functional")
"""A library's code in these modules was put there on purpose, as with a faster attention."""


class ModulePatch(NamedTuple):
    """An attribute of a module that holds code from the module ``source``, or without one, any other new value."""

    module: str
    attribute: str
    source: str

    def __str__(self) -> str:
        return f"{self.module}.{self.attribute}"

    @property
    def is_by_library(self) -> bool:
        """Whether its code is an installed library's. A debugger or a tracker may have made it unasked."""
        return bool(self.source) and _is_library(self.source)

    def value(self) -> Any:
        """Return what the attribute holds now. Of a registry, that is only the user's entries."""
        owner, name = self._place()
        value = vars(owner)[name]
        if self.source and issubclass(type(value), dict):
            return {key: entry for key, entry in value.items() if self.source in users_modules(entry)}
        return value

    def apply(self, value: Any) -> None:
        """Give the attribute the ``value`` of another process."""
        owner, name = self._place()
        if self.source and type(value) is dict and issubclass(type(vars(owner).get(name)), dict):
            vars(owner)[name].update(value)
        else:
            setattr(owner, name, value)

    def _place(self) -> tuple[Any, str]:
        *classes, name = self.attribute.split(".")
        return functools.reduce(getattr, classes, sys.modules[self.module]), name


def is_installed(module: str) -> bool:
    """Return whether an imported module comes from an installed package."""
    return "-packages/" in file_of(module)


def modules_in(*packages: str) -> list[str]:
    """Return the names of the imported modules of some packages."""
    prefixes = tuple(f"{package}." for package in packages)
    return [name for name in list(sys.modules) if name in packages or name.startswith(prefixes)]


def find_patches(modules: Iterable[str]) -> set[ModulePatch]:
    """Return the user's code in the stock ones of these modules, their classes and their registries."""
    found = {
        ModulePatch(module, attribute, source)
        for module in filter(is_stock_module, modules)
        for attribute, value in _attributes(module)
        for source in users_modules(value)
        if source in sys.modules and not has_released_name(source)  # a fork's edited module is imported, not patched in
        if not _is_library(source) or _may_replace(module, value)
    }
    uses = {(patch.module, package_of(patch.source)) for patch in found}
    dependencies = {package for module, package in uses if package not in LIBRARIES and _imports(module, package)}
    return {patch for patch in found if package_of(patch.source) not in dependencies}


def _may_replace(module: str, value: Any) -> bool:
    """Return whether a library's object replaces a part of a model. Libraries also register much else in torch."""
    is_layer = module in LAYERS or (module.startswith("torch.nn.modules.") and module != BASE_OF_LAYERS)
    return (is_layer or package_of(module) != "torch") and (callable(value) or type(value) is staticmethod)


def find_replacements(modules: Iterable[str], program: Collection[str]) -> set[ModulePatch]:
    """Return the further changes of a program: to constants, to the user's modules, and with stock code.

    Args:
        program: the modules that ranks cannot import, because that would start the program again.
    """
    found = set()
    for module in modules:
        attributes = list(_attributes(module))
        found |= {ModulePatch(module, attribute, "") for attribute in rebound(module, attributes)}
        if not is_stock_module(module):
            sources = ((attribute, source) for attribute, value in attributes for source in users_modules(value))
            found |= {ModulePatch(module, attribute, source) for attribute, source in sources if source in program}
    return found


def users_attributes() -> dict[tuple[str, str], Any]:
    """Return module and attribute -> value, for the imported modules that are neither stock nor installed."""
    modules = list(sys.modules)
    # By package, because thousands of modules are imported, and each call of a user's function asks twice.
    others = {name for name in modules if "." not in name and is_installed(name)} | {*LIBRARIES, OWN_PACKAGE}
    names = (name for name in modules if package_of(name) not in others and not is_installed(name))
    own = (name for name in names if file_of(name).endswith(".py") and not is_stock_module(name))
    return {(name, attribute): value for name in own for attribute, value in _attributes(name)}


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
