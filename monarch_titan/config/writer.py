"""Write a resolved configuration as a TOML file that reproduces the run."""

from __future__ import annotations

import dataclasses
import inspect
import os
import re
import typing
from pathlib import Path
from typing import Any

import tomli

from monarch_titan.checkpoints.folder.assets import MODEL, TOKENIZER, saved_assets
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.step_files import CONFIG
from monarch_titan.config.loader import base_config, load_given
from monarch_titan.config.sources import with_bases, with_overrides
from monarch_titan.config.toml_text import as_toml
from monarch_titan.errors import ConfigError
from monarch_titan.options.given import SourcedValue, merge, nested, with_source
from monarch_titan.options.overlay import expressible, field_types, is_plain
from monarch_titan.options.variables import variables_in
from monarch_titan.runtime.import_path import path_of
from monarch_titan.runtime.secret_values import with_references
from monarch_titan.stored.config import config_text, read_config
from monarch_titan.titan import installed
from monarch_titan.titan.compat import owner
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER
from monarch_titan.titan.saving.checkpoint_reader import require_exportable_release

NO_BASE = "Made in Python: to train this file, name the configuration function that it started from in [torchtitan]."

REPLACED = "was replaced in Python and differs from the one in [torchtitan]."


def _replaced(text: str) -> set[str]:
    """Return the sections that were replaced in Python, according to the comments of a ``config.toml``."""
    return set(re.findall(rf"^# (\w+)\S* {re.escape(REPLACED)}$", text, re.MULTILINE))


def replaced_in(previous: ResumePoint) -> set[str]:
    """Return the sections that a program had replaced when a checkpoint was saved."""
    return _replaced(config_text(previous.config_file))


def require_same_code(previous: ResumePoint, resolved: str, run_config: Path | None = None) -> None:
    """Raise ConfigError if a run would resume without the trainer or the loss that a program has given it.

    Args:
        resolved: the new text of its ``config.toml``.
        run_config: the run's ``config.toml``, in which a user consents by deleting the comment.
    """
    before, now = (each.get("torchtitan", {}) for each in (read_config(previous.config_file), tomli.loads(resolved)))
    if any(before.get(name) != now.get(name) for name in ("module", "config")):  # the code may have moved there
        return
    lost = {"trainer", "loss"} & replaced_in(previous) - _replaced(resolved)
    if lost and run_config is not None:
        lost &= _replaced(config_text(run_config))
    if lost:
        file = run_config or f"the {CONFIG} that monarch-titan branch writes"
        remedy = f"resume with that program, or delete the comment on it in {file}"
        rule = "be the one that a program has given this run, got that of [torchtitan]"
        raise ConfigError(f"the {min(lost)} must {rule}: {remedy}.")


def named_tokenizer(path: Path) -> str:
    """Return the ``hf_assets_path`` of a stored ``config.toml``; empty without it, or if a program chose the class."""
    tables = read_config(path)
    if not tables or "tokenizer" in _replaced(config_text(path)):
        return ""
    return tables.get("hf_assets_path") or tables.get("torchtitan", {}).get("model", "")


def load_for_export(path: Path, part: Path | None = None) -> Any:
    """Load a run's ``config.toml`` without the components that were replaced in Python. Raises ConfigError.

    Args:
        part: the folder of a step, whose small files replace those that the options name.
    """
    given = with_overrides(_without_unset_variables(with_bases(path)), ())
    comments = _replaced(config_text(path))
    if "tokenizer" in comments:
        remedy = "resume the run with its program and checkpoint.last_save_in_hf = true"
        raise ConfigError(f"tokenizer must be one that {path} names, got one that was replaced in Python: {remedy}.")
    ignored = comments - {"checkpoint", "checkpointer", "monarch"}
    tables = {name: item for name, item in given.value.items() if name not in ignored}
    given = dataclasses.replace(given, value=tables)
    options = _options_of_step(part)
    options["torchtitan.moe_comm_backend"] = ""  # it changes no weight, and may need a library
    for option, value in options.items():
        given = merge(given, nested(option, with_source(value, given.source)))
    try:
        config = load_given(given).config
    except ConfigError:
        if part is not None:
            require_exportable_release(part)
        raise
    if saved_assets(part, TOKENIZER) is not None:
        from monarch_titan.titan.text.assets import use_own_folder

        use_own_folder(config, named_tokenizer(path))
    return config


def _without_unset_variables(table: SourcedValue) -> SourcedValue:
    """Remove the options that need a variable which is not set. No option that an export needs is stored that way."""
    items = {}
    for key, item in table.value.items():
        if isinstance(item.value, dict):
            items[key] = _without_unset_variables(item)
        elif all(name in os.environ for name in variables_in(str(item.plain()))):
            items[key] = item
    return dataclasses.replace(table, value=items)


def _options_of_step(part: Path | None) -> dict[str, Any]:
    """Return the options that make a configuration read nothing but a step's folder."""
    options: dict[str, Any] = {}
    if (model := saved_assets(part, MODEL)) is not None:
        options["torchtitan.model"] = str(model)
        options["torchtitan.revision"] = ""
    if (tokenizer := saved_assets(part, TOKENIZER)) is not None:
        options["hf_assets_path"] = str(tokenizer)
        options["torchtitan.chat_template"] = ""
    elif part is not None and named_tokenizer(part / CONFIG) == BYTE_TOKENIZER:
        options["hf_assets_path"] = BYTE_TOKENIZER
    return options


def to_toml(config: Any) -> str:
    """Return a run's ``config.toml``: all options of a ``MonarchTrainer.Config`` that TOML can express.

    :func:`monarch_titan.config.loader.load` reads it back as an equal configuration. Code, such as the model, comes
    from ``[torchtitan]``. A component whose class was replaced in Python cannot be expressed, so a comment names it.
    A value that may be a secret is written as its reference to an environment variable.
    """
    from monarch_titan.titan.model.trained_model import own_parts

    chosen = config.torchtitan
    base = base_config(chosen) if chosen.config or chosen.flavor or chosen.model else None
    replaced: list[str] = []
    if base is not None:
        installed.options().match_components(base, config)
        ours = installed.titan_options(config)
        named = installed.titan_options(base)
        if ours.model_name != named.model_name or own_parts(ours.model) != own_parts(named.model):
            replaced.append(ours.model_option)
        if path_of(owner(type(config))) != path_of(owner(type(base))):
            replaced.append("trainer")
    content = _with_keys(_table(config, base, "", replaced), installed.options().extra_keys(config))
    callbacks = config.monarch.callbacks
    content["monarch"]["callbacks"] = paths = list(map(path_of, callbacks))
    has_objects = not all(isinstance(each, str | type) for each in callbacks)
    if has_objects or any(path.startswith("__main__.") or "<locals>" in path for path in paths):
        content["monarch"]["callbacks"] = [
            each if isinstance(each, str) else f"<{path_of(each)}>" for each in callbacks
        ]
        replaced.append("monarch.callbacks")
    if (
        chosen.model
        and installed.titan_options(config).tokenizer_folder == installed.titan_options(base).tokenizer_folder
    ):
        del content["hf_assets_path"]  # it follows the model, whose folder differs between hosts
    comments = [NO_BASE] if base is None else [f"{option} {REPLACED}" for option in replaced]
    return as_toml(with_references(content), comments)


def _with_keys(table: dict[str, Any], keys: dict[str, Any]) -> dict[str, Any]:
    """Add or replace keys in nested tables. New values come first, and a table that is None stays None."""
    result = {name: value for name, value in keys.items() if not isinstance(value, dict)} | table
    for name, value in keys.items():
        if not isinstance(value, dict):
            result[name] = value
        elif isinstance(inner := table.get(name, {}), dict):
            result[name] = _with_keys(inner, value)
    return result


def _table(config: Any, base: Any, option: str, replaced: list[str]) -> dict[str, Any]:
    """Convert a dataclass to a table. ``base`` holds the values of omitted options."""
    hints = field_types(type(config))
    table = {}
    for f in dataclasses.fields(config):
        if f.name.startswith("_") or not f.init or not expressible(hints[f.name]):
            continue
        if not option and f.name == installed.titan_options(config).model_option:
            continue
        path = f"{option}.{f.name}" if option else f.name
        value = getattr(config, f.name)
        old = getattr(base, f.name, None)
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            if base is not None and type(value) is not type(old):
                replaced.append(path)
            value = _table(value, old, path, replaced)
        elif not is_plain(value) or _lists_classes(value, hints[f.name]):
            continue
        if value == {} or (value is None and old is None):
            continue
        table[f.name] = value
    return table


def _lists_classes(value: Any, hint: Any) -> bool:
    """Return whether a list has components that only their classes tell apart, such as loggers."""
    if not isinstance(value, list) or typing.get_origin(hint) is not list:
        return False
    (declared,) = typing.get_args(hint)
    return inspect.isabstract(owner(declared)) and bool(value)
