"""ConfigError has fields, from which its file and line are found."""

import ast
import pickle
import re
from pathlib import Path

import pytest

import monarch_titan
from monarch_titan.errors import ConfigError, UnknownOption, message_of, one_line, reason_of
from monarch_titan.options.given import OptionStatus, with_location

ROWS = [
    OptionStatus(old="a.old", new="a.new", value=1, status="applied", where="run.toml:2"),
    OptionStatus(old="b.list", new="b.list", value=[1], status="applied", where="run.toml:4"),
]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (ConfigError("text"), "text"),
        (ConfigError.must("a.b", "be below a.c", 3, where="run.toml:2"), "run.toml:2: a.b must be below a.c, got 3."),
        (ConfigError.must("a.b", "be readable", "'x'", cause="no"), "a.b must be readable, got 'x': no"),
        (ConfigError.about("a.b", "it is gone."), "a.b: it is gone."),
        (UnknownOption.named("a.x", "a.b", where="run.toml"), "run.toml: unknown option a.x; did you mean a.b?"),
    ],
)
def test_an_error_keeps_its_text_and_fields_in_another_process(error, text):
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.args, vars(copy)) == (type(error), text, (text,), vars(error))


@pytest.mark.parametrize(
    ("option", "rule", "start"),
    [
        ("a.new", "match b.list", "run.toml:2: a.old (a.new now) must match b.list"),
        ("a.old", "be 1", "run.toml:2: a.old must"),
        ("b.list.0", "be 1", "run.toml:4: b.list.0 must"),
        ("c.default", "match a.new", "run.toml:2: c.default must match a.old (a.new now)"),
        ("c.default", "be 1", "run.toml: c.default must"),
    ],
)
def test_the_place_is_that_of_the_option_or_else_of_one_in_its_rule(option, rule, start):
    assert str(with_location(ConfigError.must(option, rule, 0), ROWS, "run.toml")).startswith(start)


@pytest.mark.parametrize(
    ("error", "line", "reason"),
    [(OSError("\nfirst\nsecond"), "OSError: first", "first"), (TimeoutError(), "TimeoutError", "TimeoutError")],
)
def test_an_error_is_cut_to_its_first_line(error, line, reason):
    assert (one_line(error), reason_of(error)) == (line, reason)


@pytest.mark.slow
def test_a_message_that_begins_with_an_option_has_it_as_a_field():
    start = re.compile(r"""f?['"](\w+\.\w|dump_folder |hf_assets_path |\{(option|OPTION)\}|\{path\}\.)""")
    without = [
        f"{path.name}:{node.lineno}"
        for path in Path(monarch_titan.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "ConfigError" and not node.keywords
        if start.match(ast.unparse(node.args[0]))
    ]
    assert not without, "use ConfigError.must or option=, or the message has no file and line"


@pytest.mark.parametrize(
    "describe", [one_line, reason_of, message_of, lambda error: str(ConfigError.must("a.b", "work", 1, cause=error))]
)
@pytest.mark.parametrize("message", ["", " \n"])
def test_an_error_without_a_message_is_named_by_its_type_and_place(describe, message):
    def fail():
        raise AssertionError(message)

    with pytest.raises(AssertionError) as raised:
        fail()
    assert describe(raised.value).endswith(f"AssertionError in fail ({__file__}:{fail.__code__.co_firstlineno + 1})")
