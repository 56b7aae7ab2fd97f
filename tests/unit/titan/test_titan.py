"""Every name and every option that the contract of ``titan`` declares exists. Also run on TorchTitan 0.4."""

import ast
import typing
from pathlib import Path

from monarch_titan import titan
from monarch_titan.config.loader import load
from monarch_titan.released import TITAN_NAMES
from monarch_titan.titan.port import Facts


def test_type_checker_sees_the_names_that_exist():
    imports = [
        node
        for node in ast.walk(ast.parse(Path(titan.__file__).read_text(encoding="utf-8")))
        if type(node) is ast.ImportFrom
    ]
    typed = {alias.name for node in imports if node.module.startswith(titan.__name__) for alias in node.names}
    assert typed - {"version"} == {name for names in titan.HOMES.values() for name in names.split()}
    assert all(callable(getattr(titan, name)) for name in typed)


def test_former_attributes_of_the_folder_exist():
    assert all(callable(getattr(titan, name)) for names in TITAN_NAMES.values() for name in names.split())


def test_every_fact_has_its_declared_type():
    facts = titan.facts(load("deepseek_v3_debug"))
    for name, kind in typing.get_type_hints(Facts).items():
        assert isinstance(getattr(facts, name), object if kind is typing.Any else kind), name


def test_facts_are_a_view():
    config = load("llama3_debug", "training.steps=7")
    facts = titan.facts(config)
    config.training.steps += 1
    facts.seed = 5
    assert (facts.steps, config.debug.seed) == (8, 5)
