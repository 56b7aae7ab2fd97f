"""Every option that the contract of ``titan`` declares exists."""

import typing

from monarch_titan.config.loader import load
from monarch_titan.titan import installed
from monarch_titan.titan.contract import TitanOptions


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
