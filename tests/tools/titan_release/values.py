"""The options, the defaults and the model constants of the imported TorchTitan, as texts by dotted path."""

import dataclasses
import enum
import functools
import inspect
import itertools
import re
import typing
from collections import defaultdict

from monarch_titan.options.overlay import field_types

PLACEMENT = ("sharding_config",)
"""Fields that say where a model computes, and not what."""


def text_of(value, depth=3):
    """Return a text that is the same in every process. That of an initializer has its numbers."""
    inner = functools.partial(text_of, depth=depth - 1)
    if isinstance(value, bool | int | float | str | enum.Enum | None):
        return repr(value)
    if isinstance(value, type):
        return value.__qualname__
    if depth < 0:
        return type(value).__qualname__
    if isinstance(value, functools.partial):
        return f"{inner(value.func)}{inner(dict(enumerate(value.args)) | value.keywords)}"
    if inspect.isfunction(value):
        enclosed = [cell.cell_contents for cell in value.__closure__ or ()]
        return value.__name__ + (text_of(enclosed, depth - 1) if enclosed else "")
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {text_of(each, depth)}" for key, each in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(text_of(each, depth) for each in value) + "]"
    if isinstance(value, set | frozenset):
        return "{" + ", ".join(sorted(map(inner, value))) + "}"
    return str(value) if type(value).__name__ == "dtype" else type(value).__qualname__


def _is_instance(value):
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


def _default(field):
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return field.default


def _leaves(value, path):
    """Yield the path and the text of a value, and of all fields below it."""
    if isinstance(value, list | tuple) and any(map(_is_instance, value)):
        yield f"{path}.count", str(len(value))
        for each in value:
            yield from _leaves(each, path)
        return
    yield path, "required" if value is dataclasses.MISSING else text_of(value)
    for field in dataclasses.fields(value) if _is_instance(value) else ():
        if field.name not in PLACEMENT and hasattr(value, field.name):
            yield from _leaves(getattr(value, field.name), f"{path}.{field.name}")


def options(kind, prefix=""):
    """Yield each option of a trainer's configuration with its default, also in the sections that are None while off."""
    hints = field_types(kind)
    for field in dataclasses.fields(kind):
        path = prefix + field.name
        default = _default(field)
        yield from _leaves(default, path)
        hint = hints[field.name]
        declared = [each for each in (hint, *typing.get_args(hint)) if dataclasses.is_dataclass(each)]
        if _is_instance(default):
            own = dict(_leaves(default, path))
            yield from ((name, text) for name, text in options(type(default), f"{path}.") if name not in own)
        elif declared and field.name not in PLACEMENT and not isinstance(default, list):
            yield from options(declared[0], f"{path}.")


def defaults(owner, home):
    """Yield the constants of a module, and the default of each field that one of its dataclasses declares."""
    for name, member in vars(owner).items():
        if isinstance(member, type) and f"{member.__module__}.{member.__qualname__}" == f"{home}.{name}":
            yield from defaults(member, f"{home}.{name}")
        elif name.isupper() and isinstance(member, int | float | str) and not str(member).startswith("/"):
            yield f"{home}.{name}", text_of(member)
    for field in dataclasses.fields(owner) if dataclasses.is_dataclass(owner) else ():
        if field.name in inspect.get_annotations(owner):
            yield next(_leaves(_default(field), f"{home}.{field.name}"))


def flavors(package):
    """Return flavor -> function that builds the configuration of its model, for a package of models."""
    if hasattr(package, "build_model_config"):
        from torchtitan.config.parallelism import ParallelismConfig

        build = package.build_model_config
        more = {"parallelism": ParallelismConfig()} if "parallelism" in inspect.signature(build).parameters else {}
        return {name: functools.partial(build, name, **more) for name in getattr(package, "MODEL_FLAVORS", ())}
    tables = [table for name, table in vars(package).items() if re.fullmatch(r"[a-z]\w+_configs", name)]  # of 0.3
    tables = [table for table in tables if isinstance(table, dict)]
    return {name: lambda name=name: package.model_registry(name).model for table in tables for name in table}


def constants(model, flavor):
    """Yield each field of a model's configuration. All layers share a path, whose text has their values in order."""
    by_path = defaultdict(list)
    for path, text in _leaves(model, flavor):
        by_path[path].append(text)
    for path, texts in by_path.items():
        runs = [(text, len(list(equal))) for text, equal in itertools.groupby(texts)]
        yield path, texts[0] if len(runs) == 1 else "; ".join(f"{count} x {text}" for text, count in runs)
