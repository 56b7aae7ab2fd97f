"""Sets a rank up as torchrun would: imports the user's module, calls its function once, and applies the options."""

from __future__ import annotations

import functools
import importlib
import io
import logging
import pickle
import sys
import zlib
from collections.abc import Callable
from types import FunctionType
from typing import Any

from monarch_titan.errors import one_line
from monarch_titan.titan import installed, single_rank
from monarch_titan.titan.registry import LOCAL_TEXT
from monarch_titan.titan.user_code import tree
from monarch_titan.titan.user_code.calls import RANKS, SIZES, belongs_to_run, objects_of, reading_variables
from monarch_titan.titan.user_code.packing import Packed, Program
from monarch_titan.titan.user_code.patches import Patch, find_patches, torch_settings

logger = logging.getLogger(__name__)

Warn = Callable[[str], None]

SHOWN_NAMES = 5


def unpack(pickled: bytes, warn: Warn) -> Any:
    """Run the user's code in this rank, and return its configuration."""
    packed: Packed = pickle.loads(pickled)
    sys.path.extend(folder for folder in packed.program.folders if folder not in sys.path)
    defaults = torch_settings()
    read: dict[str, str | None] = {}
    own = _call_function(packed, read, warn) if packed.module else None
    _import_patches(packed.program)
    has_other_size = any(read[name] != packed.variables.get(name) for name in read.keys() & SIZES)
    follows_rank = own is not None and (has_other_size or bool(read.keys() & RANKS))
    config = _Unpickler(packed, own, warn, follows_rank=follows_rank).load()
    single_rank.may_be_patched = bool(packed.program.patches or read.items() - packed.variables.items())
    if follows_rank:
        _take_own_values(config, tree.differences(own, pickle.loads(zlib.decompress(packed.unchanged))), warn)
    untouched = torch_settings().items() & defaults.items()
    _warn_of_changes({name for name, _ in untouched - packed.program.settings.items()}, warn)
    return config


def check_patches(pickled: bytes, warn: Warn) -> None:
    """Warn of the controller's patches that this rank lacks. Building the trainer may apply some, so do that first."""
    _warn_of_changes(set(map(str, _missing_patches(pickle.loads(pickled).program))), warn)


def _warn_of_changes(lost: set[str], warn: Warn) -> None:
    if lost:
        remedy = "make it in the module or the function that [torchtitan] names, which each rank runs"
        warn(f"the ranks train without your program's change to {_listed(lost)}: {remedy}")


def _call_function(packed: Packed, read: dict[str, str | None], warn: Warn) -> Any:
    """Return the function's result, or None. It may need files that only the controller's host has."""
    try:
        with reading_variables(packed.module, read, packed.variables):
            importlib.import_module(packed.module)
            return packed.call() if packed.call else None
    except (Exception, SystemExit) as error:
        logger.exception("%s failed in this rank", packed.module)
        effect = "which takes the controller's configuration and may lack that module's patches"
        warn(f"{packed.module} failed in a rank, {effect}: {one_line(error)}")
        return None


def _import_patches(program: Program) -> None:
    sources = {patch.source for patch in _missing_patches(program)}
    for module in program.importable:
        if module in sources:
            try:
                importlib.import_module(module)
            except (Exception, SystemExit):  # its patches are then reported as missing
                logger.exception("%s cannot be imported in this rank", module)


def _missing_patches(program: Program) -> set[Patch]:
    """Return the controller's patches that this rank lacks."""
    present = find_patches({patch.module for patch in program.patches})
    # A module that this rank has not imported yet will get such a name through its own ``from ... import``.
    names = {(patch.attribute, patch.source) for patch in present}
    missing = set(program.patches) - present
    return {each for each in missing if each.module in sys.modules or (each.attribute, each.source) not in names}


def _take_own_values(config: Any, values: dict[tree.Keys, Any], warn: Warn) -> None:
    """Replace the controller's values with those that the function has derived from this rank."""
    lists_files = installed.titan_options(config).data.name == LOCAL_TEXT
    ignored = set()
    for path, value in values.items():
        if not (belongs_to_run(path) or (lists_files and path[0] == "dataloader")):
            tree.put(config, path, value)
        elif tree.node_at(config, path) is not value:
            ignored.add(tree.option_of(path))
    if ignored:
        effect = "a run has only one, so all ranks use the controller's"
        warn(f"your function gives a rank its own value of {_listed(ignored)}: {effect}")


def _listed(names: set[str]) -> str:
    more = f" and {len(names) - SHOWN_NAMES} more" if len(names) > SHOWN_NAMES else ""
    return ", ".join(sorted(names)[:SHOWN_NAMES]) + more


class _Unpickler(pickle.Unpickler):
    """An unpickler that resolves references to the objects which the configuration function has made.

    It prefers the object in ``own``, the result of this rank's call. It takes the controller's object if the rank has
    none, or if the two differ although the function does not depend on the rank (``follows_rank``).
    """

    def __init__(self, packed: Packed, own: Any, warn: Warn, *, follows_rank: bool) -> None:
        super().__init__(io.BytesIO(packed.config))
        self._packed = packed
        self._own = own
        self._warn = warn
        self._follows_rank = follows_rank

    @functools.cached_property
    def _copies(self) -> dict[int, Any]:
        return pickle.loads(self._packed.copies)

    def persistent_load(self, pid: int) -> Any:
        path, role, fingerprint = self._packed.references[pid]
        option = tree.option_of(path)
        own = objects_of(tree.node_at(self._own, path)).get(role)
        if own is not None and (self._follows_rank or tree.fingerprint(own) == fingerprint or pid not in self._copies):
            return own
        if pid not in self._copies:
            raise RuntimeError(f"{option} cannot be pickled, and {self._packed.module} has not made it in this rank")
        if isinstance(own, FunctionType):
            self._warn(f"{option} uses other values in a rank, which takes a copy of the controller's")
        return self._copies[pid]
