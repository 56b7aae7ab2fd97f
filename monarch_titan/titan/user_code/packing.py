"""Packs a configuration for the ranks, with all that they need to run the user's code as under torchrun."""

from __future__ import annotations

import contextlib
import functools
import io
import pickle
import sys
import traceback
import zlib
from collections.abc import Generator, Iterable
from dataclasses import dataclass
from types import FunctionType
from typing import Any

import cloudpickle

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.installation.stock import is_stock, is_stock_module
from monarch_titan.runtime import entry_point
from monarch_titan.runtime.import_path import path_of
from monarch_titan.titan.user_code import tree
from monarch_titan.titan.user_code.calls import (
    FunctionCall,
    ReadVariables,
    ResultReference,
    origin_of,
    results_for,
    user_module,
)
from monarch_titan.titan.user_code.patches import (
    LAYERS,
    LIBRARIES,
    PROGRAM,
    ModulePatch,
    find_patches,
    is_installed,
    modules_in,
)
from monarch_titan.titan.user_code.program_changes import further_changes
from monarch_titan.titan.user_code.settings import torch_settings

UNSENT = (
    "your program's change to {} cannot be sent to the ranks: make it in the module or the function that [torchtitan] "
    "names, which each rank runs"
)


@dataclass(frozen=True, kw_only=True, slots=True)
class ProgramState:
    """The controller's process as a user's code has found and changed it."""

    arguments: list[str]
    """Its ``sys.argv``."""
    folders: list[str]
    """Its entries of ``sys.path``."""
    is_users: bool
    """False for a command of this package. Then all changes come from code that the ranks run too."""
    patches: list[ModulePatch]
    unfinished: set[str]
    """The modules that are still running. Importing them would start the program again."""
    importable: list[str]
    """The other sources of patches, in the order of their imports."""
    settings: dict[str, object]

    @classmethod
    def running(cls, config: Any) -> ProgramState:
        is_users = not entry_point.ends_with_its_run
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code.co_name == "<module>"]
        unfinished = {*PROGRAM, *(str(frame.f_globals.get("__name__")) for frame in frames)}
        libraries = modules_in(*LIBRARIES)
        patches = find_patches(libraries)
        if is_users:
            models = (name for name in libraries if name in LAYERS or name.startswith("torchtitan"))
            known = {(patch.module, patch.attribute) for patch in patches}
            further = further_changes(config, set(models), libraries, unfinished)
            patches |= {patch for patch in further if (patch.module, patch.attribute) not in known}
        sources = {patch.source for patch in patches if not patch.is_by_library} - unfinished
        return cls(
            arguments=list(sys.argv),
            folders=[each for each in map(str, sys.path) if "/lib/python" not in each],
            is_users=is_users,
            patches=sorted(patches),
            unfinished=unfinished,
            importable=[name for name in list(sys.modules) if name in sources],
            settings=torch_settings(),
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class PackedConfig:
    """A configuration on its way to a rank. Unpickling this class imports none of the user's modules."""

    program: ProgramState
    module: str
    """The user's module, or ""."""
    call: FunctionCall | None
    variables: ReadVariables
    """Those that the module has read in the controller."""
    config: bytes
    """Two pickles that share their objects: the configuration, then patch -> value for those that have a pickle.

    They have an index into ``references`` in place of each object that the function has made, and a name in place of
    each function or class that a patch has replaced.
    """
    references: list[ResultReference]
    copies: bytes
    """Pickled: index -> the controller's object, if it can be pickled."""
    unchanged: bytes
    """Pickled and compressed: the fingerprints of the function's values that no option has replaced."""


def pack(config: Any, program: ProgramState) -> bytes:
    """Return the argument of ``unpack``."""
    origin = origin_of(config)
    module = user_module(config.torchtitan.module)
    objects = _made_by_function(config)
    with _by_value(program.unfinished):
        values = {each: each.value() for each in program.patches}
        pickler = _Pickler(objects, program.patches)
        pickler.dump(config)
        pickler.dump({each: value for each, value in values.items() if not _pickling_error(value, objects, values)})
    used = [pickler.objects[identity] for identity in pickler.indices]
    packed = PackedConfig(
        program=program,
        module=origin.call.module if origin else module.imported,
        call=origin.call if origin else None,
        variables=origin.variables if origin else module.variables,
        config=pickler.file.getvalue(),
        references=[reference for reference, _ in used],
        copies=cloudpickle.dumps({index: each for index, (_, each) in enumerate(used) if tree.pickled(each)}),
        unchanged=zlib.compress(pickle.dumps(tree.unchanged(config, origin.fingerprints) if origin else {})),
    )
    return cloudpickle.dumps(packed)


def require_packable(config: Any) -> None:
    """Raise ConfigError for an object that can neither be pickled nor be made by the ranks."""
    if tree.pickled(config):
        return
    objects = _made_by_function(config)
    if _pickling_error(config, objects):
        for path, node in reversed(list(tree.walk(config))):  # children before their containers
            if error := _pickling_error(node, objects):
                rule = "be picklable, or be made by the function that [torchtitan] names, which each rank calls"
                raise ConfigError.must(tree.option_of(path), rule, path_of(node), cause=error)


def require_packable_patches(config: Any, program: ProgramState) -> None:
    """Raise ConfigError for such a patch. Whether a rank makes one of another module shows only there."""
    objects = _made_by_function(config)
    with _by_value(program.unfinished):
        for patch in program.patches:
            if patch.source in program.unfinished and (
                error := _pickling_error(patch.value(), objects, program.patches)
            ):
                raise ConfigError(f"{UNSENT.format(patch)} ({error})")


@contextlib.contextmanager
def _by_value(modules: Iterable[str]) -> Generator[None]:
    """Pickle the code of some modules as that of ``__main__`` is, during a block."""
    new = set(modules) & sys.modules.keys() - {*PROGRAM, *cloudpickle.list_registry_pickle_by_value()}
    with contextlib.ExitStack() as stack:
        for module in (sys.modules[name] for name in new if not is_installed(name) and not is_stock_module(name)):
            cloudpickle.register_pickle_by_value(module)
            stack.callback(cloudpickle.unregister_pickle_by_value, module)
        yield


def _pickling_error(
    node: Any, objects: dict[int, tuple[ResultReference, Any]], patches: Iterable[ModulePatch] = ()
) -> str:
    try:
        _Pickler(objects, patches).dump(node)
    except Exception as error:  # noqa: BLE001 (each class has its own error)
        return one_line(error)
    return ""


def _made_by_function(config: Any) -> dict[int, tuple[ResultReference, Any]]:
    """Return the objects of the function's results by their ids, without those that a program has changed since."""
    objects = {}
    for result in results_for(config):
        for reference, each in result.objects:
            now = ResultReference(reference.path, reference.role, tree.fingerprint(each))
            if now == reference or isinstance(each, FunctionType):  # the rank compares the closure
                objects[id(each)] = (now, each)
    return objects


class _Pickler(cloudpickle.Pickler):
    def __init__(self, objects: dict[int, tuple[ResultReference, Any]], patches: Iterable[ModulePatch]) -> None:
        self.file = io.BytesIO()
        self.objects = objects
        self.indices: dict[int, int] = {}
        self._patched = {(each.module, each.attribute): each for each in patches}
        super().__init__(self.file)

    def persistent_id(self, obj: Any) -> int | tuple[str, str] | None:
        if id(obj) in self.objects:
            return self.indices.setdefault(id(obj), len(self.indices))
        patch = self._patch_named_as(obj)
        if patch is None or obj is patch.value():
            return None
        is_original = type(obj) is not FunctionType or obj.__globals__.get("__name__") == patch.module or is_stock(obj)
        return (patch.module, patch.attribute) if is_original else None

    def reducer_override(self, obj: Any) -> Any:
        # With functools.wraps, a patch has the name of what it replaces. Pickled by that name, it would become that.
        patch = self._patch_named_as(obj)
        if (
            patch is None
            or type(obj) is not FunctionType
            or obj is not getattr(patch.value(), "__func__", patch.value())
        ):
            return super().reducer_override(obj)
        twin = FunctionType(obj.__code__, obj.__globals__, obj.__name__, obj.__defaults__, obj.__closure__)
        twin.__kwdefaults__ = obj.__kwdefaults__
        functools.update_wrapper(twin, obj).__dict__ = vars(obj)
        return super().reducer_override(twin)

    def _patch_named_as(self, obj: Any) -> ModulePatch | None:
        is_code = issubclass(type(obj), FunctionType | type)
        return self._patched.get((obj.__module__, obj.__qualname__)) if is_code else None
