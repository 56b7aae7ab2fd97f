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
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.errors import ConfigError
from monarch_titan.installation.stock import package_of
from monarch_titan.titan import installed
from monarch_titan.titan.configuration.registry import LOCAL_TEXT
from monarch_titan.titan.user_code import live_folder, tree
from monarch_titan.titan.user_code.agreement import ConfigValue, OwnValues, Values, listed
from monarch_titan.titan.user_code.calls import (
    RANKS,
    SIZES,
    ReadVariables,
    belongs_to_run,
    objects_of,
    reading_variables,
)
from monarch_titan.titan.user_code.packing import UNSENT, PackedConfig, ProgramState
from monarch_titan.titan.user_code.patches import LIBRARIES, ModulePatch, find_patches, find_replacements
from monarch_titan.titan.user_code.settings import apply_settings, torch_settings

logger = logging.getLogger(__name__)

Agree = Callable[[OwnValues], Values]
"""Reports a rank's values to the controller, and returns those that it must use."""


class CodeUnfit(ConfigError):
    """The user's code cannot run in a rank as it would under torchrun, so no restart would help."""


def unpack(pickled: bytes, folder: Path, agree: Agree) -> Any:
    """Run the user's code in this rank, and return its configuration. ``folder`` is the run's. Raises CodeUnfit."""
    packed: PackedConfig = pickle.loads(pickled)
    program = packed.program
    sys.argv = list(program.arguments)
    sys.path.extend(each for each in program.folders if each not in sys.path)
    defaults = torch_settings()
    originals = {each[:2]: _original(*each[:2]) for each in program.patches if package_of(each.module) in LIBRARIES}
    read = ReadVariables()
    own, has_failed = _call_function(packed, read, folder) if packed.module else (None, False)
    of_job = set(sys.modules)
    _import_patches(program)
    agreed = agree(_report(_differing_values(packed, own, read), read, packed.variables)) if packed.call else {}
    unpickler = _Unpickler(packed, own, originals)
    config = unpickler.load()
    _take_values(config, own, agreed)
    if program.is_users or has_failed:
        _apply_patches(program, unpickler.load, of_job)
        apply_settings(program.settings, defaults)
    return config


def _original(module: str, attribute: str) -> Any:
    """Return an attribute that a patch is about to replace, or None if that adds it."""
    try:
        return attrgetter(attribute)(importlib.import_module(module))
    except (AttributeError, ImportError):
        return None


def _call_function(packed: PackedConfig, read: ReadVariables, folder: Path) -> tuple[Any, bool]:
    """Return the function's result, and whether it has failed, as it may without the controller's files."""
    had_config = (config_file := RunFolder(folder).config).exists()
    own = None
    has_failed = False
    with live_folder.kept(folder) as skipped:
        try:
            with reading_variables(packed.module, read, packed.variables.values):
                importlib.import_module(packed.module)
                own = packed.call() if packed.call else None
        except (Exception, SystemExit):
            logger.exception("%s failed in this rank, which takes the controller's result", packed.module)
            has_failed = True
    reason = "each replica has a rank 0, which runs it again at each restart"
    if skipped:
        logger.info("%s deletes or moves the run's files, which the ranks skip: %s", packed.module, reason)
    if had_config and not config_file.exists():  # such as through the program rm
        raise CodeUnfit(f"{packed.module} has deleted the run's folder, and must not: {reason}")
    return own, has_failed


def _import_patches(program: ProgramState) -> None:
    """Import the modules that are patched, and then those that may make a missing patch when they are imported."""

    def try_import(module: str) -> None:
        try:
            importlib.import_module(module)
        except (Exception, SystemExit):  # its patches then come from the controller
            logger.exception("%s cannot be imported in this rank", module)

    for module in sorted({each.module for each in program.patches} - sys.modules.keys()):
        try_import(module)
    sources = {patch.source for patch in _missing_patches(program)}
    for module in filter(sources.__contains__, program.importable):
        try_import(module)


def _apply_patches(program: ProgramState, load_values: Callable[[], dict[ModulePatch, Any]], of_job: set[str]) -> None:
    """Give this rank the controller's patches that it has not made itself. ``of_job`` are the modules that it needs."""
    missing = _missing_patches(program)
    # A program may keep what cannot be pickled, such as its log file, in a module that the job never imports.
    needed = [each for each in missing if each.source or each.module in of_job]
    try:
        values = load_values() if missing else {}
    except Exception:  # a patch may need a module that this host lacks
        logger.exception("the patches cannot be loaded in this rank")
        values = {}
        needed = missing
    if lost := [str(each) for each in needed if each not in values and not each.is_by_library]:
        raise CodeUnfit(UNSENT.format(listed(lost)))
    for patch in missing:
        if patch in values:
            patch.apply(values[patch])
        elif not patch.source:  # the job may yet import that module, within a function
            patch.apply(_Unsent(patch))


class _Unsent:
    """Stands for a program's value that has not reached this rank, so that no code uses the module's own by mistake."""

    def __init__(self, patch: ModulePatch) -> None:
        self._patch = patch

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # libraries ask any object of a module for these
            raise AttributeError(name)
        raise CodeUnfit(UNSENT.format(self._patch))


def _missing_patches(program: ProgramState) -> list[ModulePatch]:
    """Return the controller's patches that this rank lacks."""
    modules = {patch.module for patch in program.patches} & sys.modules.keys()
    present = find_patches(modules) | find_replacements(modules if program.is_users else (), program.unfinished)
    return [each for each in program.patches if each.module in modules and each not in present]


def _differing_values(packed: PackedConfig, own: Any, read: ReadVariables) -> dict[tree.Keys, Any]:
    """Return the nodes in which this rank's call differs from the controller's, if they may follow from the rank."""
    has_other_size = any(read.values[name] != packed.variables.values.get(name) for name in read.values.keys() & SIZES)
    if own is None or not (has_other_size or read.values.keys() & RANKS):
        return {}
    return tree.differences(own, pickle.loads(zlib.decompress(packed.unchanged)))


def _report(differing: dict[tree.Keys, Any], read: ReadVariables, in_controller: ReadVariables) -> OwnValues:
    return OwnValues(
        rank=int(os.environ["RANK"]),
        values={path: ConfigValue.of(node) for path, node in differing.items()},
        repeats_controller=read.answers.items() <= in_controller.answers.items(),
    )


def _take_values(config: Any, own: Any, agreed: Values) -> None:
    """Replace the controller's values with those that follow from this rank, as this rank's objects if possible."""
    lists_files = installed.titan_options(config).data.name == LOCAL_TEXT
    for path, value in agreed.items():
        # The run lists its files once. Each rank would read a share of the first rank's, and the others never.
        if lists_files and path[0] == "dataloader" and path[1:2] in (("dataset_path",), ("sources",)):
            remedy = "give all ranks the same, because local_text divides the data among them"
            raise CodeUnfit(f"your function gives each rank its own {tree.option_of(path)}: {remedy}")
        if belongs_to_run(path) or (lists_files and path[0] == "dataloader"):
            logger.info("a run has only one %s, so this rank uses the controller's", tree.option_of(path))
            continue
        node = tree.node_at(own, path)
        if value.pickled and tree.whole_fingerprint(node) != value.fingerprint:
            node = pickle.loads(value.pickled)
        tree.put(config, path, node)


class _Unpickler(pickle.Unpickler):
    """An unpickler that resolves references to the objects which the configuration function has made.

    It prefers the object in ``own``, the result of this rank's call. It takes the controller's object if the rank has
    none, or if the two differ.

    Args:
        originals: module and attribute -> what a library had there before the user's code has run in this rank.
    """

    def __init__(self, packed: PackedConfig, own: Any, originals: dict[tuple[str, str], Any]) -> None:
        super().__init__(io.BytesIO(packed.config))
        self._packed = packed
        self._own = own
        self._originals = originals

    @functools.cached_property
    def _copies(self) -> dict[int, Any]:
        return pickle.loads(self._packed.copies)

    def persistent_load(self, pid: int | tuple[str, str]) -> Any:
        if isinstance(pid, tuple):
            return self._originals[pid] if pid in self._originals else _original(*pid)
        path, role, fingerprint = self._packed.references[pid]
        option = tree.option_of(path)
        own = objects_of(tree.node_at(self._own, path)).get(role)
        if own is not None and (tree.fingerprint(own) == fingerprint or pid not in self._copies):
            return own
        if pid not in self._copies:
            raise RuntimeError(f"{option} cannot be pickled, and {self._packed.module} has not made it in this rank")
        return self._copies[pid]
