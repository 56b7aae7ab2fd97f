"""Finds the constants, functions and classes of a module that are no longer what its source has made them."""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib.util
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from operator import attrgetter
from types import BuiltinFunctionType, FunctionType, NoneType
from typing import Any

from monarch_titan.installation.stock import OWN_PACKAGE, file_of, is_stock_module, package_of
from monarch_titan.runtime.frozen_sources import read_source

CONSTANTS = (NoneType, bool, int, float, str, tuple)

ASSIGNMENT = re.compile(
    r"^[ \t]*(?P<name>\w+) *(:[^=\n]+)?= *(?P<value>([-+.\d(]|\w?['\"]|None|True|False)[^#\n]*)", re.M
)


def rebound(module: str, attributes: list[tuple[str, Any]]) -> set[str]:
    """Return those of a module's attributes, such as ``SCALE`` or ``Block.forward``, that other code has replaced.

    That is sure only for a name which the source binds once, to a literal or with a plain ``def`` or ``class``.
    """
    if not file_of(module).endswith(".py") or (content := read_source(file_of(module))) is None:
        return set()
    with contextlib.suppress(SyntaxError, ValueError):  # the file is being edited
        source = importlib.util.decode_source(content)
        if suspects := {path for path, value in attributes if _may_be_rebound(module, path, value, source)}:
            syntax = ast.parse(source)
            found = [(path, node) for path, node in _definitions(syntax) if path in suspects]
            found = [(path, node) for path, node in found if _differs(module, path, node)]
            bindings = Counter(name for node in ast.walk(syntax) for name in _bound_by(node)) if found else Counter()
            return {path for path, node in found if bindings[path.rpartition(".")[2]] == isinstance(node, ast.expr)}
    return set()


def has_imported(module: str, name: str, value: Any) -> bool:
    """Return whether a module has a value by ``from ... import name``. A rank imports it before any change."""
    if vars(sys.modules[module]).get(name, ...) is not value:
        return False
    with contextlib.suppress(SyntaxError, ValueError):
        imports = (node for node in ast.parse(read_source(file_of(module)) or b"").body if type(node) is ast.ImportFrom)
        return any(alias.name in (name, "*") for node in imports for alias in node.names)
    return False


def _may_be_rebound(module: str, path: str, value: Any, source: str) -> bool:
    """Return False for nearly all attributes, so that few sources have to be parsed."""
    name = path.rpartition(".")[2]
    if name.startswith("__") and not callable(value):
        return False
    if type(value) in CONSTANTS:
        lines = _assignments(source).get(name, ())
        return bool(lines) and repr(value).replace("'", '"') not in lines
    is_other_code = _is_code(value) and not _is_defined_as(value, module, path)
    return is_other_code and (f"def {name}(" in source or f"class {name}" in source)


@functools.lru_cache(maxsize=1)
def _assignments(source: str) -> dict[str, list[str]]:
    """Return name -> the texts that lines assign to it, if they begin like a literal."""
    found = defaultdict(list)
    for match in ASSIGNMENT.finditer(source):
        found[match["name"]].append(match["value"].strip())
    return found


def is_original(value: Any, module: str, path: str) -> bool:
    """Return whether a value is the function or the class that a module defines under a name."""
    return _is_code(value) and _is_defined_as(value, module, path)


def _is_code(value: Any) -> bool:
    return issubclass(type(value), FunctionType | BuiltinFunctionType | type | functools.partial)


def _is_defined_as(value: Any, module: str, path: str) -> bool:
    """Our own patch counts too, and a stock wrapper that has taken the name: each process adds those itself."""
    is_partial = issubclass(type(value), functools.partial)
    if package_of(str(getattr(value.func if is_partial else value, "__module__", ""))) == OWN_PACKAGE:
        return True
    if type(value) is FunctionType:
        if (value.__globals__.get("__name__"), value.__code__.co_qualname) == (module, path):
            return True
        if not is_stock_module(value.__globals__.get("__name__", "")):  # functools.wraps overwrites the other names
            return False
    return (value.__module__, getattr(value, "__qualname__", "")) == (module, path)


def _bound_by(node: ast.AST) -> list[str]:
    """Return the names that a node assigns to. A ``def`` is not counted, because many classes have a ``forward``."""
    match node:
        case ast.Name(name, ast.Store()) | ast.Attribute(_, name, ast.Store()):
            return [name]
        case ast.Global(names):
            return names
        case ast.alias(name, alias):
            return [alias or name] * 2
    return []


def _definitions(scope: ast.Module | ast.ClassDef, prefix: str = "") -> Iterator[tuple[str, ast.AST]]:
    for node in scope.body:
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if value is not None:
                yield prefix + name, value
            case ast.FunctionDef(name, decorator_list=[]) | ast.ClassDef(name, decorator_list=[]):
                yield prefix + name, node
        if isinstance(node, ast.ClassDef):
            yield from _definitions(node, f"{prefix}{node.name}.")


def _differs(module: str, path: str, node: ast.AST) -> bool:
    value = attrgetter(path)(sys.modules[module])
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return _is_code(value) and not _is_defined_as(value, module, path)
    with contextlib.suppress(ValueError, TypeError):  # no literal
        return type(value) in CONSTANTS and value != ast.literal_eval(node)  # type: ignore[arg-type]
    return False
