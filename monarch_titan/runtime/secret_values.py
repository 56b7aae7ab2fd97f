"""The values of environment variables that may be secrets, each with the reference that stands for it.

A configuration has the values, because the user's code needs them. All that is stored, printed or sent takes the
references from here. ``options.secret_options`` decides which values these are.
"""

from __future__ import annotations

import json
import re
import shlex
import urllib.parse
from collections.abc import Callable
from typing import Any

SHORT = 3
"""The length up to which a value is never searched for in other texts."""

LONG = 12
"""The length from which a value is also found inside a word, as in ``https://example.com/bot<token>``."""

_of_options: dict[str, list[tuple[Any, str]]] = {}
"""An option -> the values that variables have given to it or to its items, each with the user's text."""

_in_texts: dict[str, str] = {}
"""A value that messages must not repeat -> its reference."""


def remember_option(option: str, value: Any, written: str) -> None:
    """Let ``with_references`` replace this value of an option, or of one of its items, by the user's text."""
    others = [entry for entry in _of_options.get(option, ()) if entry[0] != value]
    _of_options[option] = [*others, (value, written)]


def follow_renaming(old: str, new: str) -> None:
    """Let the secrets of an option in the user's file also be those of its name in the installed TorchTitan."""
    for value, written in _of_options.get(old, ()):
        remember_option(new, value, written)


def remember_text(value: str, reference: str) -> None:
    """Let ``redacted`` replace a value by its reference, also where it is quoted."""
    in_shell = shlex.quote(f" {value}")[2:-1]
    in_json = (json.dumps(value, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))
    forms = value, value.strip(), repr(value)[1:-1], in_shell, urllib.parse.quote(value), *in_json
    _in_texts.update(dict.fromkeys(filter(None, forms), reference))


def redacted(text: str) -> str:
    """Return a message with references in place of secrets."""
    return _replaced(text, _in_texts)


def fully_redacted(text: str) -> str:
    """Return a command, or the words of a scheduler or of the user's code, with references even for ordinary words."""
    entries = (entry for entries in _of_options.values() for entry in entries)
    texts = {value: written for value, written in entries if isinstance(value, str) and len(value) > SHORT}
    return _replaced(text, texts | _in_texts)


def _replaced(text: str, references: dict[str, str]) -> str:
    found = sorted((value for value in references if value in text), key=len, reverse=True)
    patterns = [re.escape(value) if len(value) >= LONG else rf"(?<!\w){re.escape(value)}(?!\w)" for value in found]
    return re.sub("|".join(patterns), lambda match: references[match[0]], text) if found else text


def with_references(value: Any, option: str = "") -> Any:
    """Return an option's value, or a table of options, with the user's text for each value that may be a secret."""
    entries = _of_options.get(option, [])
    if (written := _written(value, entries)) is not value:
        return written
    if type(value) in (list, tuple):
        return type(value)(with_references(item, option) for item in value)
    if isinstance(value, dict):
        value = {key: with_references(item, f"{option}.{key}".lstrip(".")) for key, item in value.items()}
    return _each_redacted(value) if entries else value  # a program has changed the option, as by appending to a URL


def _written(value: Any, entries: list[tuple[Any, str]]) -> Any:
    return next((written for given, written in entries if type(value) is type(given) and value == given), value)


def _each_redacted(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _each_redacted(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_each_redacted, value))
    return redacted(value) if isinstance(value, str) else value


class SecretCarrier:
    """Part of a configuration. If that is pickled, as for a rank, the receiving process learns this one's secrets."""

    def __reduce__(self) -> tuple[Callable[..., SecretCarrier], tuple[Any, ...]]:
        return _received, (_of_options, _in_texts)


def _received(of_options: dict[str, list[tuple[Any, str]]], in_texts: dict[str, str]) -> SecretCarrier:
    for option, entries in of_options.items():
        for value, written in entries:
            remember_option(option, value, written)
    _in_texts.update(in_texts)
    return SecretCarrier()
