"""Apply a user's values to a tree of dataclasses, checking every name and type.

TOML has no null, so the string ``"null"`` means None wherever None is allowed. Tables are merged key by key and lists
are replaced. A table with indices as keys changes single items of a list.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import json
import math
import textwrap
import typing
from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union

from monarch_titan.errors import ConfigError, UnknownOption, WrongKey, closest, message_of
from monarch_titan.options.given import SourcedValue, with_source
from monarch_titan.runtime.secret_values import redacted, with_references

T = TypeVar("T")

DERIVED = {
    "fault_tolerance.replica_id": "it is the replica's number, from 0",
    "fault_tolerance.group_size": "it is the number of replicas",
}
"""Keys of TorchTitan's TorchFT experiment that the controller fills in."""

SCALARS = {bool: "true or false", int: "an integer", float: "a number", str: "a string"}


def apply(config: T, given: SourcedValue, option: str = "") -> T:
    """Return a copy of a dataclass with a table's values applied.

    Args:
        config: the dataclass; it and its contents stay unchanged.
        given: the table.
        option: the path of ``config`` itself, for messages.

    Raises ConfigError for an unknown key, a value of the wrong type, and a ValueError or
    AssertionError of ``__post_init__``, which runs again for every changed dataclass.
    """
    return _rebuild(
        functools.partial(dataclasses.replace, config), changed_fields(config, given, option), given, option
    )


def changed_fields(config: Any, given: SourcedValue, option: str = "") -> dict[str, Any]:
    """Return the new value of each field that a table sets, without running ``config.__post_init__``."""
    hints = field_types(type(config))
    changes = {}
    for name, item in given.value.items():
        path = f"{option}.{name}" if option else name
        if name not in _names(config):
            raise unknown_option(name, option, list(paths(config)), item.where)
        old = getattr(config, name)
        changes[name] = _with_tuples(_convert(item, hints[name], old, path), old)
    return changes


def check_types(section: Any, path: str, source: str, *, strict: bool) -> None:
    """Raise a file's ConfigError for a string where a number or a switch belongs, in a dataclass that Python has set.

    Args:
        strict: also refuse None, a wrong choice and a fraction of a count, and turn whole floats into integers.
    """
    for name in _names(section) if dataclasses.is_dataclass(section) and not isinstance(section, type) else ():
        value = getattr(section, name)
        option = f"{path}.{name}"
        hint = field_types(type(section))[name]
        check_types(value, option, source, strict=strict)
        kinds = _kinds(hint)[0]
        is_scalar = all(kind in (bool, int, float) for kind in kinds)
        is_count = kinds == [int] and value != math.inf and not name.endswith(("_seconds", "_ms", "_megabytes"))
        if strict and is_count and type(value) is float and value.is_integer():
            setattr(section, name, int(value))
        elif (type(value) is str and (strict or is_scalar)) or (
            strict and ((value is None and is_scalar) or (is_count and type(value) is float))
        ):
            _convert(with_source(value, source), hint, None, option)


def derive(config: Any, cls: type[T]) -> T:
    """Copy a configuration into another class that has all of its fields."""
    return cls(**{each.name: getattr(config, each.name) for each in dataclasses.fields(config) if each.init})


def expressible(hint: Any) -> bool:
    """Whether TOML can hold values of a type; it cannot hold code, such as a callable or the model."""
    for kind in _kinds(hint)[0]:
        if kind is Any or kind in SCALARS or typing.get_origin(kind) in (Literal, list, tuple, dict):
            return True
        if dataclasses.is_dataclass(kind) and all(expressible(field_types(kind)[name]) for name in _required(kind)):
            return True
    return False


def is_plain(value: Any) -> bool:
    """Whether TOML can hold a value. A field of an expressible type may have any object, such as a dtype in a dict."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return all(is_plain(getattr(value, name)) for name in _names(value))
    if isinstance(value, dict):
        return all(map(is_plain, value.values()))
    if isinstance(value, list | tuple):
        return all(map(is_plain, value))
    return value is None or isinstance(value, str | int | float)


def _rebuild(make: typing.Callable[..., T], values: dict[str, Any], given: SourcedValue, option: str) -> T:
    try:
        return make(**values)
    except (ValueError, AssertionError) as error:
        message = f"{option}: {message_of(error)}" if option else message_of(error)
        if option and (key := _refused_key(make, values, str(error))):
            option = f"{option}.{key}"
            given = given.value[key]
        raise ConfigError(message, option=option, where=" and ".join(given.sources())) from error


def _refused_key(make: typing.Callable[..., object], values: dict[str, Any], refusal: str) -> str:
    """Return the only key without which a section's refusal goes away, or "". The refusal itself names none."""
    accepted = []
    refused_otherwise = []
    for key in values:
        try:
            make(**{name: value for name, value in values.items() if name != key})
            accepted.append(key)
        except TypeError:  # the key is required
            continue
        except (ValueError, AssertionError) as error:
            if str(error) != refusal:  # the section has a second mistake
                refused_otherwise.append(key)
    keys = accepted or refused_otherwise
    return keys[0] if len(keys) == 1 else ""


def _convert(given: SourcedValue, hint: Any, current: Any, option: str) -> Any:
    """Convert a value for a field of type ``hint`` that currently holds ``current``."""
    if _kinds(hint)[1] and given.value in (None, "null"):
        return None
    if not expressible(hint):
        raise WrongKey(
            f"{option} is code and cannot be set here; it comes from torchtitan.config.",
            option=option,
            where=given.where,
        )
    if given.written and [*_kinds(hint)[0]] == [str]:
        return given.text
    match given.value:
        case dict():
            return _table(given, hint, current, option)
        case list():
            return _list(given, hint, option)
    return _scalar(given, hint, option)


def _table(given: SourcedValue, hint: Any, current: Any, option: str) -> Any:
    kinds, _ = _kinds(hint)
    # The current value determines the class, because fields are typed with a base class.
    if dataclasses.is_dataclass(current):
        return apply(current, given, option)
    classes = [kind for kind in kinds if dataclasses.is_dataclass(kind)]
    if len(classes) == 1:
        return _create(classes[0], given, option)
    for kind in kinds:
        if kind is Any:
            return given.plain()
        origin = typing.get_origin(kind)
        arguments = typing.get_args(kind)
        if origin is dict:
            result = dict(current or {})
            for key, item in given.value.items():
                result[key] = _convert(item, arguments[1], result.get(key), f"{option}.{key}")
            return result
        if origin is list and isinstance(current, list):
            return _items_of(given, arguments[0], current, option)
    raise _type_error(given, hint, option)


def _items_of(given: SourcedValue, kind: Any, current: list[Any], option: str) -> list[Any]:
    """Return a copy of ``current`` with the changes of a table whose keys are indices."""
    result = list(current)
    for key, item in given.value.items():
        if not key.isdecimal() or int(key) >= len(current):
            raise WrongKey(
                f"{option} has {len(current)} item(s), counted from 0; got {key!r}.",
                option=f"{option}.{key}",
                where=item.where,
            )
        result[int(key)] = _convert(item, kind, current[int(key)], f"{option}.{key}")
    return result


def _create(cls: type[T], given: SourcedValue, option: str) -> T:
    """Create a dataclass from a table, which must set every required field."""
    if missing := [name for name in _required(cls) if name not in given.value]:
        raise WrongKey(f"{option} needs {' and '.join(missing)}.", option=option, where=given.where)
    for name, item in given.value.items():
        if name not in _names(cls):
            raise unknown_option(name, option, list(paths(cls)), item.where)
    hints = field_types(cls)
    values = {name: _convert(item, hints[name], None, f"{option}.{name}") for name, item in given.value.items()}
    return _rebuild(cls, values, given, option)


def _list(given: SourcedValue, hint: Any, option: str) -> Any:
    for kind in _kinds(hint)[0]:
        if kind is Any:
            return given.plain()
        origin = typing.get_origin(kind)
        arguments = typing.get_args(kind)
        variadic = origin is list or arguments[-1:] == (Ellipsis,)  # any number of items of one type
        if origin is tuple and not variadic and len(arguments) != len(given.value):
            continue
        if origin in (list, tuple):
            each = arguments[:1] * len(given.value) if variadic else arguments
            pairs = enumerate(zip(given.value, each, strict=True))
            return origin(_convert(item, item_hint, None, f"{option}.{index}") for index, (item, item_hint) in pairs)
    raise _type_error(given, hint, option)


def _scalar(given: SourcedValue, hint: Any, option: str) -> Any:
    value = given.value
    kinds, _ = _kinds(hint)
    for kind in kinds:
        if kind is Any:
            return given.plain()
        if type(value) is kind:  # bool is a subclass of int and must not pass for one
            return value
        if typing.get_origin(kind) is Literal and any(value == choice for choice in typing.get_args(kind)):
            return value
    if type(value) is int and float in kinds:
        return float(value)
    if given.text is not None and (str in kinds or given.text in _choices(kinds)):
        return given.text
    raise _type_error(given, hint, option)


def _choices(kinds: list[Any]) -> list[Any]:
    return [choice for kind in kinds if typing.get_origin(kind) is Literal for choice in typing.get_args(kind)]


def _with_tuples(new: Any, old: Any) -> Any:
    """Turn lists in ``new`` into tuples where ``old`` has tuples, such as ``betas``: TOML has only lists."""
    match new, old:
        case list(), tuple():
            return tuple(new)
        case list(), list():
            return [_with_tuples(item, old[i]) if i < len(old) else item for i, item in enumerate(new)]
        case dict(), dict():
            return {key: _with_tuples(item, old.get(key)) for key, item in new.items()}
    if dataclasses.is_dataclass(new) and type(new) is type(old) and new is not old:
        names = _names(new)
        return dataclasses.replace(
            new, **{name: _with_tuples(getattr(new, name), getattr(old, name)) for name in names}
        )
    return new


def _type_error(given: SourcedValue, hint: Any, option: str) -> ConfigError:
    value = given.as_written() if isinstance(given.value, dict | list) else with_references(given.plain(), option)
    shown = textwrap.shorten(redacted(json.dumps(value, ensure_ascii=False, default=str)), 80, placeholder=" ...")
    error = WrongKey.must(given.legacy_name or option, f"be {_rule(hint)}", shown)
    kinds, _ = _kinds(hint)
    # In a DictConfig, YAML has already turned 24:00:00 into 86400, and off into false.
    lacks_quotes = isinstance(given.value, int | float) and (str in kinds or "off" in _choices(kinds))
    advice = " Put quotes around the value as you wrote it." if lacks_quotes else ""
    return WrongKey(error.message + advice, option=option, related=error.related, where=given.where)


def _rule(hint: Any) -> str:
    """Describe a type in words."""
    kinds, optional = _kinds(hint)
    if float in kinds:
        kinds = [kind for kind in kinds if kind is not int]
    rules = list(dict.fromkeys(map(_rule_of_kind, kinds)))
    return " or ".join(rules + (['"null"'] if optional else []))


def _rule_of_kind(kind: Any) -> str:
    if kind in SCALARS:
        return SCALARS[kind]
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if origin is Literal:
        choices = [json.dumps(choice) for choice in arguments]
        return choices[0] if len(choices) == 1 else f"one of {', '.join(choices)}"
    if origin is list or arguments[-1:] == (Ellipsis,):
        return f"a list whose items are each {_rule(arguments[0])}"
    return f"a list of {len(arguments)} items" if origin is tuple else "a table"


def _kinds(hint: Any) -> tuple[list[Any], bool]:
    """Return the members of a union (or the type itself) without None, and whether None is allowed."""
    if typing.get_origin(hint) is Annotated:
        hint = typing.get_args(hint)[0]
    members = typing.get_args(hint) if typing.get_origin(hint) in (Union, UnionType) else (hint,)
    kinds = [typing.get_args(kind)[0] if typing.get_origin(kind) is Annotated else kind for kind in members]
    return [kind for kind in kinds if kind is not NoneType], NoneType in kinds


@functools.cache
def field_types(cls: type) -> dict[str, Any]:
    """Return the type of each field. A name that is local, or imported only for type checkers, stands for code."""
    try:
        return typing.get_type_hints(cls)
    except (AttributeError, NameError, TypeError):
        return {
            name: _field_type(base, name) for base in reversed(cls.__mro__) for name in inspect.get_annotations(base)
        }


def _field_type(cls: type, name: str) -> Any:
    alone = type("Field", (), {"__module__": cls.__module__, "__annotations__": {name: cls.__annotations__[name]}})
    try:
        return typing.get_type_hints(alone)[name]
    except (AttributeError, NameError, TypeError):
        return object


def _names(config: Any) -> list[str]:
    """The fields of a dataclass or its instance that a user may set."""
    return [f.name for f in dataclasses.fields(config) if f.init and not f.name.startswith("_")]


def _required(cls: type) -> list[str]:
    """The fields of a dataclass that have no default."""
    return [f.name for f in dataclasses.fields(cls) if f.default is f.default_factory is dataclasses.MISSING]


def unknown_option(name: str, table: str, below: list[str], where: str) -> ConfigError:
    """Return the error for an unknown key of a table, with a suggestion from the paths ``below`` that table."""
    prefix = f"{table}." if table else ""
    names = [path for path in below if "." not in path]
    if reason := DERIVED.get(prefix + name):
        problem = f"is derived by the controller ({reason}) and cannot be set; use monarch.num_replicas."
        return WrongKey(f"{prefix}{name} {problem}", option=prefix + name, where=where)
    # The name may be right, but in the wrong table.
    near = closest(name, names) or next((path for path in below if path.rpartition(".")[2] == name), "")
    return UnknownOption.named(prefix + name, near and prefix + near, among=names, where=where)


def paths(config: Any) -> Iterator[str]:
    """Yield the dotted path of each option in a dataclass, list or dictionary; do not descend into code."""
    if dataclasses.is_dataclass(config):
        hints = field_types(config if isinstance(config, type) else type(config))
        items = {name: getattr(config, name, None) if expressible(hints[name]) else None for name in _names(config)}
    elif isinstance(config, list):
        items = {str(index): item for index, item in enumerate(config)}
    else:
        items = config if isinstance(config, dict) else {}
    for name, value in items.items():
        yield name
        yield from (f"{name}.{path}" for path in paths(value))
