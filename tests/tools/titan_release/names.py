"""The names that TorchTitan defines, and those that this package uses. Both are read from the source, without imports.

A record has all of TorchTitan's names, so it also covers one that the package begins to use after it was written.
"""

import ast
import functools
import re

from tests.support import ROOT

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def defined(module, file):
    """Return dotted name -> parameters for a module's classes, functions and variables, and its classes' attributes."""
    return dict(_defined(ast.parse(file.read_bytes()), module, exports=file.name == "__init__.py"))


def _defined(scope, home, *, exports=False, in_function=False):
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.ClassDef):
            yield f"{home}.{node.name}", ""
            yield from _defined(node, f"{home}.{node.name}")
        elif isinstance(node, FUNCTIONS):
            if not in_function:
                yield f"{home}.{node.name}", _parameters(node)
            yield from _defined(node, home, in_function=True)
        elif isinstance(node, ast.ImportFrom) and exports:
            yield from ((f"{home}.{alias.asname or alias.name}", "") for alias in node.names)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield f"{home}.{node.attr}", ""
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and not in_function:
            yield f"{home}.{node.id}", ""
        elif not isinstance(node, ast.comprehension):
            yield from _defined(node, home, exports=exports, in_function=in_function)


def _parameters(function):
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    return f"({ast.unparse(function.args)})"


def numbers(module, file):
    """Yield the numbers in each function, such as an epsilon. The smallest integers are mostly indices."""
    scopes = [(module, ast.parse(file.read_bytes()))]
    for home, scope in scopes:
        for node in scope.body:
            if isinstance(node, ast.ClassDef):
                scopes.append((f"{home}.{node.name}", node))
            elif isinstance(node, FUNCTIONS):
                found = [each.value for each in ast.walk(node) if isinstance(each, ast.Constant)]
                kept = [each for each in found if type(each) is float or (type(each) is int and each > 3)]
                yield f"{home}.{node.name}", str(sorted(kept))


@functools.cache
def used(adapter):
    """Return name -> file and line for all that the package could read or assign in TorchTitan with an adapter."""
    places = {}
    package = ROOT / "monarch_titan"
    # Other folders get no object of TorchTitan's but the configuration.
    names = ("titan", "training", "diloco", "synchronous", "quorum", "rank", "float8", "upstream", "installation")
    folders = [package / name for name in names]
    for file in (file for folder in folders for file in sorted(folder.rglob("*.py"))):
        path = file.relative_to(ROOT)
        if any(re.fullmatch(r"v\d+", part) and part != adapter for part in path.parts):
            continue
        for node in ast.walk(ast.parse(file.read_bytes())):
            for name in _mentioned(node):
                places.setdefault(name, f"{path}:{node.lineno}")
    return places


def _mentioned(node):
    match node:
        case ast.Attribute(attr=name) | ast.keyword(arg=str(name)):
            return [name]
        case ast.ClassDef(bases=[_, *_]):  # it may override these
            return [name.rpartition(".")[2] for name, _ in _defined(node, "")]
        case ast.ImportFrom(module=str(module)) if module.startswith("torchtitan"):
            return [alias.name for alias in node.names]
        case ast.Constant(value=str(text)) if re.fullmatch(r"[\w.]+", text):  # for getattr
            return text.split(".")
    return []
