"""A program may set the constants of a module that it has just written, by names that its text does not have."""

import sys
import types

import pytest

from monarch_titan.titan.user_code.program_text import may_set


def apply(module, values):
    for name, value in values.items():
        setattr(module, name, value)


@pytest.mark.parametrize(
    ("cell", "is_sent"),
    [
        ("for name, value in sweep.items(): setattr(knobs, name, value)", True),
        ("apply(knobs, sweep)", True),
        ("knobs.__dict__.update(sweep)", True),
        ("importlib.reload(knobs); print(knobs, knobs.SCALE); train(knobs)", False),
    ],
)
def test_module_that_is_handed_over_may_be_patched(monkeypatch, cell, is_sent):
    monkeypatch.setitem(sys.modules, "knobs", knobs := types.ModuleType("knobs"))
    for name, value in {"_ih": [cell], "knobs": knobs, "apply": apply}.items():
        monkeypatch.setattr(sys.modules["__main__"], name, value, raising=False)
    assert may_set("knobs", "scale".upper()) == is_sent  # this file is a part of the program too
