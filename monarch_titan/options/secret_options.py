"""Decides in which options the value of an environment variable may be a secret, so that only its reference is kept."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Any

from monarch_titan.options.given import is_within, leaves, with_source
from monarch_titan.options.variables import SHELL_OPTIONS, variables_in
from monarch_titan.runtime import secret_values

SCHEDULERS = ("monarch.slurm", "monarch.ssh", "monarch.skypilot", "monarch.job")

PASSED_ON = ("monarch.callback_options", *SCHEDULERS)
"""The options whose text this package only passes on. Any of it may be a secret."""

OF_THE_CLUSTER = re.compile(r"monarch\.(slurm\.partition|ssh\.names|skypilot\.image|kubernetes\..*)")
"""Names and sizes, which the manifests, the logs or the list of hosts must have."""

OF_THE_RUN = re.compile(
    r"(job\.)?dump_folder|hf_assets_path|(torchtitan|model|checkpoint|checkpointer)\..*"
    r"|.*\.(dataset|dataset_path|encoding|text_field|sources(\..*)?)"
)
"""The options, under any release's names, whose stored values a resume, an export or a branch works with."""

SECRET_NAME = re.compile(r"(TOKEN|KEY|SECRETS?|PASSW(OR)?D|CREDENTIALS?|WEBHOOK|(?<![A-Z])(PASS|PIN|AUTH))(?![A-Z])")
"""Matches HF_TOKEN and PGPASSWORD, but not TOKENIZER or MAX_TOKENS."""

URL_WITH_SECRET = re.compile(r"://[^/\s]*@|https?://\S*\?\S*=")

WORD_OR_NUMBER = re.compile(r"[A-Za-z]{0,11}|[-+.\d]{1,7}")
"""Messages have such texts for other reasons, as in ``train`` or ``1000``."""


def may_hold_secret(option: str, written: str, text: str) -> bool:
    """Return whether an option keeps the references in ``written``, which have been expanded to ``text``."""
    if _is_passed_on(option):
        return True
    if OF_THE_CLUSTER.fullmatch(option) or OF_THE_RUN.fullmatch(option):
        return False
    return _is_named_secret(option, *variables_in(written)) or bool(URL_WITH_SECRET.search(text))


def looks_secret(option: str, variable: str) -> bool:
    """Return whether a variable's value is unlike the words and numbers of ordinary messages, or named a secret."""
    value = os.environ[variable]
    if os.path.isabs(value) and os.path.isdir(value):  # such as SCRATCH, which commands to paste must have
        return False
    return _is_unusual(value) or (len(value) > secret_values.SHORT and _is_named_secret(option, variable))


def _is_unusual(text: str) -> bool:
    return len(text) > secret_values.SHORT and not WORD_OR_NUMBER.fullmatch(text)


def remember_secrets(option: str, written: str, text: str, value: Any) -> None:
    """Keep an option's variables out of files and messages, if they may be secrets.

    Args:
        written: the user's text, with references.
        text: that text with their values, which an option for text takes.
        value: what any other option takes.
    """
    variables = [name for name in variables_in(written) if name in os.environ]
    is_secret = may_hold_secret(option, written, text)
    if not variables or not (is_secret or URL_WITH_SECRET.search(text)):  # an error may repeat a URL of any option
        return
    for name in variables:
        if looks_secret(option, name):
            secret_values.remember_text(os.environ[name], f"${{oc.env:{name}}}")
    if not is_secret or option in (*SHELL_OPTIONS, *SCHEDULERS):  # shell code keeps its references anyway
        return
    for form in (text, os.path.expanduser(text)):
        secret_values.remember_option(option, form, written)
    # A number stays a value, so that a resume notices a change. A PIN or an account's number is parsed as one too.
    is_long_number = _is_passed_on(option) and looks_secret(option, variables[0]) and type(value) is int
    parts = list(texts_in(value))
    if is_long_number or parts:
        secret_values.remember_option(option, value, written)
    if isinstance(value, list | dict):
        for part in filter(_is_unusual, parts):
            secret_values.remember_text(part, written)


def secret_in_section(option: str, value: Any) -> str:
    """Return an option with a possible secret in a section that one variable gives, or an empty string.

    A stored section has all its options, so no reference can stand for it.
    """
    if not (isinstance(value, dict) and option in ("monarch", *SCHEDULERS)):
        return ""
    passed_on = ((path, item) for path, item in leaves(with_source(value, ""), f"{option}.") if _is_passed_on(path))
    texts = ((path, text) for path, item in passed_on for text in texts_in(item.plain()))
    return next((path for path, text in texts if _is_unusual(text)), "")


def texts_in(value: Any) -> Iterator[str]:
    """Yield the texts in a value, a list or a table."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from texts_in(item)


def _is_passed_on(option: str) -> bool:
    return any(is_within(option, table) for table in PASSED_ON) and not OF_THE_CLUSTER.fullmatch(option)


def _is_named_secret(option: str, *variables: str) -> bool:
    return any(SECRET_NAME.search(name.upper()) for name in (option.rpartition(".")[2], *variables))
