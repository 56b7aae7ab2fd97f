"""Reads in the text of the running program, or of a notebook's cells, which attributes of modules it assigns to."""

from __future__ import annotations

import ast
import contextlib
import functools
import linecache
import sys
import traceback
from collections.abc import Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any

from monarch_titan.installation.stock import is_stock_module
from monarch_titan.titan.user_code.patches import is_installed

SETTING = {"setattr", "vars", "object", "multiple"}
"""The calls that set an attribute by a computed name. The last two follow ``mock.patch``."""


def assignments() -> Iterator[tuple[str, str]]:
    """Yield the module and the attribute for each ``model.Block.width = ...`` or ``model.SIZES[0] = ...``."""
    for node, variables in _nodes():
        match node:
            case ast.Attribute(owner, name, ast.Store()) | ast.Subscript(ast.Attribute(owner, name), _, ast.Store()):
                found: Any = _value_of(owner, variables)
                if issubclass(type(found), ModuleType) and name in vars(found):
                    yield found.__name__, name
                elif issubclass(type(found), type) and name in vars(found) and _is_global(found):
                    yield found.__module__, f"{found.__name__}.{name}"


def may_set(module: str, attribute: str) -> bool:
    """Return whether the program names an attribute in a string, or hands its module or class to a function."""
    *path, name = attribute.split(".")
    owner = functools.reduce(getattr, path, sys.modules[module])
    for node, variables in _nodes():
        match node:
            case ast.Constant(str(text)) if text.rpartition(".")[2] == name:
                return True
            case ast.Call(function, given) if any(_value_of(each, variables) is owner for each in given):
                called = ast.unparse(function).rpartition(".")[2]
                if called in SETTING or (called != "reload" and type(_value_of(function, variables)) is FunctionType):
                    return True
            case ast.Attribute(holder, "__dict__") if _value_of(holder, variables) is owner:
                return True
    return False


def _nodes() -> Iterator[tuple[ast.AST, Mapping[str, Any]]]:
    """Yield each node of the user's code that has led to the present call, with its variables."""
    main = vars(sys.modules["__main__"])
    texts = [(cell, main) for cell in main.get("_ih", ())]  # IPython's inputs
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if not (is_stock_module(module) or is_installed(module)):
            lines = linecache.getlines(frame.f_code.co_filename)
            texts.append(("".join(lines), {**frame.f_globals, **frame.f_locals}))
    for text, variables in texts:
        with contextlib.suppress(SyntaxError, ValueError):  # a cell with a mistake
            yield from ((node, variables) for node in ast.walk(ast.parse(text)))


def _value_of(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Evaluate a dotted name without running any code. None if the node is something else."""
    match node:
        case ast.Name(name):
            return variables.get(name)
        case ast.Attribute(owner, name) if issubclass(type(found := _value_of(owner, variables)), ModuleType):
            return vars(found).get(name)
    return None


def _is_global(kind: type) -> bool:
    return getattr(sys.modules.get(kind.__module__), "__dict__", {}).get(kind.__name__) is kind
