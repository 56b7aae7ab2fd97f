"""Packs a configuration for the ranks, with all that they need to run the user's code as under torchrun."""

from __future__ import annotations

import io
import pickle
import sys
import traceback
import zlib
from dataclasses import dataclass
from types import FunctionType
from typing import Any

import cloudpickle

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.runtime.import_path import path_of
from monarch_titan.titan.user_code import tree
from monarch_titan.titan.user_code.calls import Call, Reference, Variables, origin_of, results_for, user_module
from monarch_titan.titan.user_code.patches import LIBRARIES, Patch, find_patches, modules_in, torch_settings


@dataclass(frozen=True, kw_only=True, slots=True)
class Program:
    """The controller's process as a user's code has found and changed it."""

    arguments: list[str]
    """Its ``sys.argv``."""
    folders: list[str]
    """Its entries of ``sys.path``."""
    patches: list[Patch]
    importable: list[str]
    """The sources of patches that can be imported without starting the program again, in the order of their imports."""
    settings: dict[str, object]

    @classmethod
    def running(cls) -> Program:
        patches = find_patches(modules_in(*LIBRARIES))
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code.co_name == "<module>"]
        unfinished = {"__main__", *(frame.f_globals.get("__name__") for frame in frames)}
        sources = {patch.source for patch in patches} - unfinished
        return cls(
            arguments=list(sys.argv),
            folders=[each for each in map(str, sys.path) if "/lib/python" not in each],
            patches=sorted(patches),
            importable=[name for name in list(sys.modules) if name in sources],
            settings=torch_settings(),
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class Packed:
    """A configuration on its way to a rank. Unpickling this class imports none of the user's modules."""

    program: Program
    module: str
    """The user's module, or ""."""
    call: Call | None
    variables: Variables
    """Those that the module has read in the controller."""
    config: bytes
    """A pickle with an index into ``references`` in place of each object that the function has made."""
    references: list[Reference]
    copies: bytes
    """Pickled: index -> the controller's object, if it can be pickled."""
    unchanged: bytes
    """Pickled and compressed: the fingerprints of the function's values that no option has replaced."""


def pack(config: Any, program: Program) -> bytes:
    """Return the argument of ``unpack``."""
    origin = origin_of(config)
    module = user_module(config.torchtitan.module)
    pickler = _Pickler(_made_by_function(config))
    pickler.dump(config)
    used = [pickler.objects[identity] for identity in pickler.indices]
    packed = Packed(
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


def _pickling_error(node: Any, objects: dict[int, tuple[Reference, Any]]) -> str:
    try:
        _Pickler(objects).dump(node)
    except Exception as error:  # noqa: BLE001 (each class has its own error)
        return one_line(error)
    return ""


def _made_by_function(config: Any) -> dict[int, tuple[Reference, Any]]:
    """Return the objects of the function's results by their ids, without those that a program has changed since."""
    objects = {}
    for result in results_for(config):
        for reference, each in result.objects:
            now = Reference(reference.path, reference.role, tree.fingerprint(each))
            if now == reference or isinstance(each, FunctionType):  # the rank warns of a changed closure
                objects[id(each)] = (now, each)
    return objects


class _Pickler(cloudpickle.Pickler):
    def __init__(self, objects: dict[int, tuple[Reference, Any]]) -> None:
        self.file = io.BytesIO()
        self.objects = objects
        self.indices: dict[int, int] = {}
        super().__init__(self.file)

    def persistent_id(self, obj: Any) -> int | None:
        return self.indices.setdefault(id(obj), len(self.indices)) if id(obj) in self.objects else None
