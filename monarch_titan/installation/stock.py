"""Tells the stock code, which this package is tested with, from all other code, which is a user's.

Stock are Python's own modules, this package, the libraries that TorchTitan needs, and each file of TorchTitan whose
content is that of a supported release, or of an installed patch release of one. So an added or edited file of a fork is
a user's, like a file anywhere else.
``stock.json`` describes those releases; ``python -m tests.tools.titan_release --record`` writes it.
"""

from __future__ import annotations

import ast
import base64
import contextlib
import dataclasses
import functools
import hashlib
import importlib.metadata
import inspect
import json
import os
import re
import sys
import textwrap
import traceback
from collections.abc import Iterator
from pathlib import Path, PurePath
from types import CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType, MethodType
from typing import Any

from monarch_titan.errors import one_line
from monarch_titan.runtime.frozen_sources import read_source

TORCHTITAN = "torchtitan"

RECORD = Path(__file__).with_name("stock.json")

OWN_PACKAGE = __name__.partition(".")[0]

BASE_OF_LAYERS = "torch.nn.modules.module"
"""Libraries such as ``transformers`` add methods to its class ``Module``, which makes no model another one."""


@dataclasses.dataclass(frozen=True, kw_only=True, slots=True)
class StockCode:
    """The code of a supported release of TorchTitan."""

    libraries: list[str]
    """The packages that it needs, whose names no user's package can take."""
    stock: dict[str, str]
    """Module -> ``file_hash``."""
    others: dict[str, str]
    """The same for the modules that train in their own ways, and count as a user's: experiments and some recipes."""
    writers: list[str]
    """The ``method_hash`` of each of the checkpointer's methods that a replica has no use for."""


@functools.cache
def releases() -> dict[str, StockCode]:
    """Return the supported releases by their versions."""
    return {version: StockCode(**fields) for version, fields in json.loads(RECORD.read_bytes()).items()}


def file_hash(file: str | Path) -> str:
    """Return a short hash of a file's content, or "" if it cannot be read."""
    content = read_source(file)
    return "" if content is None else hashlib.sha256(content).hexdigest()[:12]


def method_hash(method: Any) -> str:
    """Return a short hash of a function's statements, which does not change with their layout or their comments."""
    (function,) = ast.parse(textwrap.dedent(inspect.getsource(method))).body
    assert isinstance(function, ast.FunctionDef)
    statements = function.body[1:] if ast.get_docstring(function) else function.body
    nodes = (node for each in statements for node in ast.walk(each))
    words = [(type(node).__name__, *(each for each in vars(node).values() if isinstance(each, str))) for node in nodes]
    numbers = [node.value for each in statements for node in ast.walk(each) if isinstance(node, ast.Constant)]
    return hashlib.sha256(repr((words, numbers)).encode()).hexdigest()[:12]


def package_of(module: str) -> str:
    return module.partition(".")[0]


def module_of(file: PurePath) -> str:
    """Return the name of the module at a path below a folder of ``sys.path``."""
    return ".".join(file.with_suffix("").parts).removesuffix(".__init__")


def file_of(module: str) -> str:
    """Return the file of an imported module, or "". Unlike ``getattr``, this does not wake a lazy module."""
    file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__")
    return file if isinstance(file, str) else ""


def has_released_name(module: str) -> bool:
    """Return whether a release has a module of this name, whatever its content is here."""
    return any(module in each.stock or module in each.others for each in releases().values())


def is_experiment(module: str) -> bool:
    """Return whether a release has a module of this name among its ``others``."""
    return any(module in each.others for each in releases().values())


def is_as_released(module: str) -> bool:
    """Return whether an imported module is a release's, unchanged."""
    found = file_hash(file_of(module))
    known = (hashes.get(module) for each in releases().values() for hashes in (each.stock, each.others))
    return found in known or _is_of_patch_release(file_of(module))


def _is_of_patch_release(file: str) -> bool:
    """Return whether a file is as pip has installed it with a release such as TorchTitan 0.4.1."""
    return bool(file) and _patch_release().get(file) == file_hash(file)


@functools.cache
def _patch_release() -> dict[str, str]:
    """Return file -> ``file_hash`` for the installed TorchTitan, if it is a patch release of a supported one."""
    try:
        found = importlib.metadata.distribution(TORCHTITAN)
    except importlib.metadata.PackageNotFoundError:
        return {}
    version = re.fullmatch(r"(\d+\.\d+\.)\d+(\.post\d+)?", found.version)
    origin = json.loads(found.read_text("direct_url.json") or "{}")
    # A fork is installed from its source, or has the version that it was forked from, or one such as 0.4.0+ours.
    if not version or found.version in releases() or origin.keys() & {"vcs_info", "dir_info"}:
        return {}
    if not any(each.startswith(version[1]) for each in releases()):
        return {}
    hashes = ((file, file.hash) for file in found.files or ())
    return {str(file.locate()): base64.urlsafe_b64decode(f"{own.value}==").hex()[:12] for file, own in hashes if own}


def is_stock_module(module: str) -> bool:
    """Return whether an imported module is stock."""
    return _is_stock_file(module, file_of(module))


@functools.cache
def _is_stock_file(module: str, file: str) -> bool:
    package = package_of(module)
    if package in sys.stdlib_module_names:  # a user's file may hide one of them
        return not file or file.startswith(os.path.dirname(os.__file__))
    if hashes := {each.stock[module] for each in releases().values() if module in each.stock}:
        return file_hash(file) in hashes or _is_of_patch_release(file)
    is_added = package.startswith("torchtitan") and not (is_experiment(module) or ".experiments." in module)
    if is_added and _is_of_patch_release(file):
        return True
    return package == OWN_PACKAGE or any(package in each.libraries for each in releases().values())


def is_stock(code: Any) -> bool:
    """Return whether a function or a class is exactly the stock code, with its bases and without patches."""
    if isinstance(code, type):
        return all(is_stock_module(base.__module__) for base in code.__mro__) and not users_methods(code)
    return next(users_modules(code), None) is None


def with_users_line(error: BaseException, *, is_users: bool = False) -> str:
    """Describe an exception in one line, with the file and line of the user's code that has led to it.

    Args:
        is_users: whether that code is known to be the cause, even if it has called this package.
    """
    places = []
    for frame, line in traceback.walk_tb(error.__traceback__):
        module = frame.f_globals.get("__name__", "")
        if not is_stock_module(module):
            places.append((frame.f_code.co_filename, line))
        elif package_of(module) == OWN_PACKAGE and not is_users:
            places.clear()  # a failed quorum below super().train_step() is no fault of that line
    if not places or not str(error).strip():  # without a message, one_line names the place
        return one_line(error)
    # The innermost frame may be that of an installed library which the user's code has called.
    file, line = next((place for place in reversed(places) if "-packages/" not in place[0]), places[0])
    return f"{one_line(error)} ({os.path.basename(file)}:{line})"


def is_running(function: str) -> bool:
    """Return whether this thread is inside a stock function of this qualified name."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()) if frame.f_code.co_qualname == function)
    return any(is_stock_module(frame.f_globals.get("__name__", "")) for frame in frames)


def users_methods(kind: type) -> dict[str, str]:
    """Return name -> ``Class.name`` for the methods of a user's classes among the bases, and for patches of others."""
    methods = {}
    for base in reversed(kind.__mro__):
        if base.__module__ == BASE_OF_LAYERS:
            continue
        is_users = not is_stock_module(base.__module__)
        for name, member in list(vars(base).items()):
            if _is_method(member) and (is_users or not is_stock(member)):
                methods[name] = f"{base.__name__}.{name}"
    return methods


def names_in(*classes: type) -> set[str]:
    """Return the names and texts that some classes' methods use, apart from their own. Only a refusal may ask."""
    values: list[Any] = [member for each in classes for member in vars(each).values() if _is_method(member)]
    seen = set(map(id, values))
    for value in values:  # the list grows
        if type(value) is CodeType:
            inner = [each for each in value.co_consts if type(each) is CodeType]
        elif type(value) is FunctionType:
            inner = [value.__code__, *(each for each in _wrapped(value, is_users=True) if not is_stock(each))]
        else:  # a decorator may be a class
            attributes = getattr(value, "__dict__", {}).values()
            inner = [*_wrapped(value, is_users=True), *(each for each in attributes if type(each) is FunctionType)]
        values += (each for each in inner if id(each) not in seen)
        seen.update(map(id, inner))
    used = ((code, name) for code in values if type(code) is CodeType for name in (*code.co_names, *code.co_consts))
    return {name for code, name in used if isinstance(name, str) and name != code.co_name}


def _is_method(member: Any) -> bool:
    kind = type(member)
    is_field = issubclass(kind, type | MemberDescriptorType | GetSetDescriptorType)
    return not is_field and (callable(member) or hasattr(kind, "__get__"))


def users_modules(value: Any, depth: int = 4) -> Iterator[str]:
    """Yield the user's modules that define a value, or the functions that it wraps."""
    # Not isinstance: it reads __class__, which lazy and deprecated objects answer with an import or a warning.
    kind = type(value)
    if kind is FunctionType:
        module = value.__globals__.get("__name__", "")  # functools.wraps overwrites __module__
    else:
        module = value.__module__ if issubclass(kind, type) else kind.__module__
    is_users = isinstance(module, str) and not is_stock_module(module)
    if is_users:
        yield module
    for each in _wrapped(value, is_users=is_users) if depth else ():
        yield from users_modules(each, depth - 1)


def _wrapped(value: Any, *, is_users: bool) -> list[Any]:
    kind = type(value)
    if kind is FunctionType:
        called = [each for each in captured(value).values() if type(each) is FunctionType] if is_users else []
        return [*called, vars(value)["__wrapped__"]] if "__wrapped__" in vars(value) else called
    if kind in (staticmethod, classmethod, MethodType):
        return [value.__func__]
    if kind in (functools.partial, functools.partialmethod):
        return [value.func]
    if kind is property:
        return [value.fget]
    if "__dataclass_fields__" in vars(kind) and not is_users:
        return [getattr(value, each.name, None) for each in dataclasses.fields(value)]
    return []


def captured(function: FunctionType) -> dict[str, Any]:
    """Return the global and enclosed variables that a function uses."""
    values = {name: function.__globals__[name] for name in function.__code__.co_names if name in function.__globals__}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not assigned yet
            values[name] = cell.cell_contents
    return values
