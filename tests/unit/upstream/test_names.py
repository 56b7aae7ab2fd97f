"""The package lists all its names, and the tests of this folder use each of them."""

import ast
from pathlib import Path

from monarch_titan import upstream

PACKAGE = Path(upstream.__file__).parent
INTERNAL = {"M"}


def defined_in(file):
    """The public names of a module's functions, classes and variables."""
    names = set()
    for node in ast.parse(file.read_bytes()).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            names |= {each.id for each in ast.walk(node) if isinstance(each, ast.Name) and type(each.ctx) is ast.Store}
    return {name for name in names if not name.startswith("_")}


def used_in(code):
    """Each ``name`` of an ``upstream.name`` in some code. Comments and messages do not count."""
    attributes = (node for node in ast.walk(ast.parse(code)) if isinstance(node, ast.Attribute))
    return {node.attr for node in attributes if ast.unparse(node.value) == "upstream"}


def test_package_lists_the_names_of_all_its_modules():
    assert set(upstream.__all__) == set().union(*map(defined_in, PACKAGE.glob("*.py"))) - INTERNAL


def test_every_name_has_a_test():
    used = set().union(*(used_in(file.read_bytes()) for file in Path(__file__).parent.glob("test_*.py")))
    assert sorted(set(upstream.__all__) - used) == [], "Add a test to this folder that fails when the entry can go."


def test_mention_is_no_test():
    assert used_in("upstream.called('upstream.quoted')  # upstream.commented") == {"called"}
