"""Sets a rank up as torchrun would: imports the user's module, calls its function once, and applies the options."""

from __future__ import annotations

import functools
import importlib
import io
import logging
import os
import pickle
import sys
import zlib
from collections.abc import Callable, Collection
from pathlib import Path
from types import FunctionType
from typing import Any

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.errors import ConfigError, one_line
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.registry import LOCAL_TEXT
from monarch_titan.titan.user_code import live_folder, tree
from monarch_titan.titan.user_code.agreement import OwnValues, Value, Values, listed
from monarch_titan.titan.user_code.calls import RANKS, SIZES, Variables, belongs_to_run, objects_of, reading_variables
from monarch_titan.titan.user_code.packing import Packed, Program
from monarch_titan.titan.user_code.patches import Patch, find_patches, torch_settings

logger = logging.getLogger(__name__)

Warn = Callable[[str], None]

Agree = Callable[[OwnValues], Values]
"""Reports a rank's values to the controller, and returns those that it must use."""


class FolderDeleted(ConfigError):
    """The user's code has deleted the files of the run."""


def unpack(pickled: bytes, folder: Path, agree: Agree, warn: Warn) -> Any:
    """Run the user's code in this rank, and return its configuration. ``folder`` is the run's."""
    packed: Packed = pickle.loads(pickled)
    sys.argv = list(packed.program.arguments)
    sys.path.extend(each for each in packed.program.folders if each not in sys.path)
    defaults = torch_settings()
    read = Variables()
    own = _call_function(packed, read, folder, warn) if packed.module else None
    _import_patches(packed.program)
    differing = _differing_values(packed, own, read)
    report = _report(differing, read, packed.variables)
    agreed = agree(report) if packed.call else {}
    config = _Unpickler(packed, own, warn, differing=differing.keys()).load()
    _take_values(config, own, agreed, warn)
    _warn_of_draws(report, agreed, warn)
    untouched = torch_settings().items() & defaults.items()
    _warn_of_changes({name for name, _ in untouched - packed.program.settings.items()}, warn)
    return config


def check_patches(pickled: bytes, warn: Warn) -> None:
    """Warn of the controller's patches that this rank lacks. Building the trainer may apply some, so do that first."""
    _warn_of_changes(set(map(str, _missing_patches(pickle.loads(pickled).program))), warn)


def _warn_of_changes(lost: set[str], warn: Warn) -> None:
    if lost:
        remedy = "make it in the module or the function that [torchtitan] names, which each rank runs"
        warn(f"the ranks train without your program's change to {listed(lost)}: {remedy}")


def _call_function(packed: Packed, read: Variables, folder: Path, warn: Warn) -> Any:
    """Return the function's result, or None. It may need files that only the controller's host has."""
    had_config = (config_file := RunFolder(folder).config).exists()
    own = None
    with live_folder.kept(folder) as skipped:
        try:
            with reading_variables(packed.module, read, packed.variables.values):
                importlib.import_module(packed.module)
                own = packed.call() if packed.call else None
        except (Exception, SystemExit) as error:
            logger.exception("%s failed in this rank", packed.module)
            effect = "which takes the controller's configuration and may lack that module's patches"
            warn(f"{packed.module} failed in a rank, {effect}: {one_line(error)}")
    reason = "each replica has a rank 0, which runs it again at each restart"
    if skipped:
        warn(f"{packed.module} deletes or moves the run's files, which the ranks skip: {reason}")
    if had_config and not config_file.exists():  # such as through the program rm
        raise FolderDeleted(f"{packed.module} has deleted the run's folder, and must not: {reason}")
    return own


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


def _differing_values(packed: Packed, own: Any, read: Variables) -> dict[tree.Keys, Any]:
    """Return the nodes in which this rank's call differs from the controller's, if they may follow from the rank."""
    has_other_size = any(read.values[name] != packed.variables.values.get(name) for name in read.values.keys() & SIZES)
    if own is None or not (has_other_size or read.values.keys() & RANKS):
        return {}
    return tree.differences(own, pickle.loads(zlib.decompress(packed.unchanged)))


def _report(differing: dict[tree.Keys, Any], read: Variables, in_controller: Variables) -> OwnValues:
    return OwnValues(
        rank=int(os.environ["RANK"]),
        values={path: Value.of(node) for path, node in differing.items()},
        repeats_controller=read.answers.items() <= in_controller.answers.items(),
    )


def _warn_of_draws(report: OwnValues, agreed: Values, warn: Warn) -> None:
    if dropped := {tree.option_of(path) for path in report.values.keys() - agreed.keys()}:
        warn(f"your function gives another {listed(dropped)} in another call: all ranks use the controller's value")
    if report.rank == 0 and (kept := {tree.option_of(path) for path, each in agreed.items() if each.is_comparable}):
        remedy = "if it is drawn, such as a seed, set it as an option"
        warn(f"each rank keeps its own {listed(kept)}, and even rank 0 has another than config.toml: {remedy}")


def _take_values(config: Any, own: Any, agreed: Values, warn: Warn) -> None:
    """Replace the controller's values with those that follow from this rank, as this rank's objects if possible."""
    lists_files = installed.titan_options(config).data.name == LOCAL_TEXT
    ignored = set()
    for path, value in agreed.items():
        if belongs_to_run(path) or (lists_files and path[0] == "dataloader"):
            ignored.add(tree.option_of(path))
            continue
        node = tree.node_at(own, path)
        if value.pickled and tree.whole_fingerprint(node) != value.fingerprint:
            node = pickle.loads(value.pickled)
        tree.put(config, path, node)
    if ignored:
        effect = "a run has only one, so all ranks use the controller's"
        warn(f"your function gives a rank its own value of {listed(ignored)}: {effect}")


class _Unpickler(pickle.Unpickler):
    """An unpickler that resolves references to the objects which the configuration function has made.

    It prefers the object in ``own``, the result of this rank's call. It takes the controller's object if the rank has
    none, or if the two differ. The caller decides about the paths in ``differing``, which may follow from the rank.
    """

    def __init__(self, packed: Packed, own: Any, warn: Warn, *, differing: Collection[tree.Keys]) -> None:
        super().__init__(io.BytesIO(packed.config))
        self._packed = packed
        self._own = own
        self._warn = warn
        self._differing = differing

    @functools.cached_property
    def _copies(self) -> dict[int, Any]:
        return pickle.loads(self._packed.copies)

    def persistent_load(self, pid: int) -> Any:
        path, role, fingerprint = self._packed.references[pid]
        option = tree.option_of(path)
        own = objects_of(tree.node_at(self._own, path)).get(role)
        if own is not None and (tree.fingerprint(own) == fingerprint or pid not in self._copies):
            return own
        if pid not in self._copies:
            raise RuntimeError(f"{option} cannot be pickled, and {self._packed.module} has not made it in this rank")
        if isinstance(own, FunctionType) and path not in self._differing:
            self._warn(f"{option} uses other values in a rank, which takes a copy of the controller's")
        return self._copies[pid]
