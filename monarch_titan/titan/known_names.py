"""Find unknown options before TorchTitan is imported, which takes seconds.

``names.json`` in each version's folder lists the options of TorchTitan's own language models. A key is refused here
only if the list proves it wrong. Everything else, including every type, is checked on the real configuration.
"""

from __future__ import annotations

import functools
import hashlib
import importlib.util
import json
import sys
from pathlib import Path
from typing import Any

from monarch_titan.options.given import SourcedValue, leaves, lookup, nested
from monarch_titan.options.overlay import paths, unknown_option
from monarch_titan.options.sections import SECTIONS, Base
from monarch_titan.titan import installed
from monarch_titan.titan.names import refuse_names_of_0_4


def file() -> Path:
    """Return the installed version's list, which ``python -m tests.known_names`` writes. Its keys are:

    - ``sources``: the ``source_digest`` of the TorchTitan that it describes;
    - ``bases``: the configurations that it describes, as ``module:function``;
    - ``closed``: the tables whose keys are the same in all of these, whatever a file selects; "" is the top level;
    - ``names``: the dotted paths of the options, except those in this package's sections.
    """
    return Path(__file__).parent / installed.version() / "names.json"


@functools.cache
def _listed() -> dict[str, Any]:
    return json.loads(file().read_text(encoding="utf-8"))


@functools.cache
def source_digest() -> str:
    """Return a digest of TorchTitan's source files. A fork may have more options under the same version number."""
    digest = hashlib.blake2b(digest_size=16)
    for spec in map(importlib.util.find_spec, ("torchtitan", "torchtitan_recipes")):
        for folder in spec.submodule_search_locations or () if spec is not None else ():
            for path in sorted(Path(folder).rglob("*.py")):
                digest.update(path.relative_to(folder).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


def _is_current() -> bool:
    """Return whether the list holds. Once TorchTitan is imported, a program may have changed its classes."""
    return "torchtitan" not in sys.modules and source_digest() == _listed()["sources"]


def _describes(base: Base) -> bool:
    """Return whether the list has the options of the configuration that ``base`` names."""
    return f"{base.module}:{base.config}" in _listed()["bases"] and _is_current()


def _names() -> list[str]:
    return [*_listed()["names"], *paths({name: section() for name, section in SECTIONS.items()})]


def native_paths() -> frozenset[str]:
    """Return ``installed.options().native_paths()``, from the list if possible."""
    return frozenset(_names()) if _is_current() else installed.options().native_paths()


def check_keys(base: Base, given: SourcedValue) -> None:
    """Raise ConfigError for a key outside this package's sections that is certainly unknown."""
    names = _names()
    for key, item in leaves(given):
        unlisted = _first_unlisted(key, names)
        table, _, name = unlisted.rpartition(".")
        if not name or table not in _listed()["closed"] or not _describes(base):
            continue
        if installed.version() == "v3":
            refuse_names_of_0_4(None, nested(key, item))
        prefix = f"{table}." if table else ""
        below = [path.removeprefix(prefix) for path in dict.fromkeys(names) if path.startswith(prefix)]
        raise unknown_option(name, table, below, lookup(given, unlisted).where)


def _first_unlisted(key: str, names: list[str]) -> str:
    """Return the shortest beginning of a dotted path that is not among the names, or ""."""
    parts = key.split(".")
    starts = (".".join(parts[:length]) for length in range(1, len(parts) + 1))
    return next((start for start in starts if start not in names), "")
