"""Every name and every option that the contract of ``titan`` declares exists."""

import ast
import typing
from pathlib import Path

from monarch_titan import titan
from monarch_titan.config.loader import load
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TitanOptions


def test_type_checker_sees_the_names_that_exist():
    imports = [
        node
        for node in ast.walk(ast.parse(Path(titan.__file__).read_text(encoding="utf-8")))
        if type(node) is ast.ImportFrom
    ]
    typed = {alias.name for node in imports if node.module.startswith(titan.__name__) for alias in node.names}
    assert typed - {"version"} == {name for names in titan.HOMES.values() for name in names.split()}
    assert all(callable(getattr(titan, name)) for name in typed)


def test_every_option_has_its_declared_type():
    options = installed.titan_options(load("deepseek_v3_debug"))
    for name, kind in typing.get_type_hints(TitanOptions).items():
        assert isinstance(getattr(options, name), object if kind is typing.Any else kind), name


def test_options_are_a_view():
    config = load("llama3_debug", "training.steps=7")
    options = installed.titan_options(config)
    config.training.steps += 1
    options.seed = 5
    assert (options.steps, config.debug.seed) == (8, 5)
