"""``python -m tests.outline`` writes ``titan/v3/schema.py``: TorchTitan's options without TorchTitan.

``tests/unit/test_outline.py`` compares the file with the TorchTitan that is installed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import re
import subprocess
import sys
import textwrap
import typing
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union
from unittest import mock

from monarch_titan.config.loader import base_config
from monarch_titan.errors import ConfigError
from monarch_titan.options.overlay import expressible
from monarch_titan.options.sections import Base
from monarch_titan.titan.v3 import base_config as base
from monarch_titan.titan.v3 import options as outline
from monarch_titan.titan.v3.quantization import CONVERTERS

FILE = Path(outline.__file__).with_name("schema.py")
MODULES = ("llama3", "deepseek_v3", "qwen3", "gpt_oss", "flux", "muse_glimmer", "torchft.llama3", "monarch_titan")
"""Those whose configurations can be made with the packages that the tests need."""

HEAD = '''"""The names and types of TorchTitan 0.3's options, as plain dataclasses that load without torch.

Written by ``python -m tests.outline``; the values mean nothing. It is a long file because there are so many options.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal

from monarch_titan.options.sections import Base, FaultTolerance, Float8Comm, Monarch

'''


@contextlib.contextmanager
def on_any_gpu() -> Iterator[None]:
    """Some configuration functions refuse a machine whose GPU has no low precision."""
    homes = ["components.quantization.mx", "components.quantization.nvfp4", "components.quantization.float8"]
    with contextlib.ExitStack() as stack:
        for home in [*homes, "tools.utils"]:
            module = importlib.import_module(f"torchtitan.{home}")
            stack.enter_context(mock.patch.object(module, "has_cuda_capability", lambda *_: True))
        yield


def configurations() -> Iterator[tuple[str, str, Any]]:
    """Module, function and configuration; without a function, the one around a bare model."""
    for module in MODULES:
        registry = base._registry(module)
        for name, function in vars(registry).items():
            if base._makes_config(function) and name != "default_adamw":
                with contextlib.suppress(ConfigError):  # it needs a package that is not installed
                    yield module, name, base_config(Base(module=module, config=name))
        for flavor in base._flavors(registry.__name__.removesuffix(".config_registry"))[:1]:
            yield module, "", base_config(Base(module=module, flavor=flavor))


# Two configurations with the same description give the same messages ------------------------------------------------


def described(config: Any) -> Any:
    """The options of a configuration by name, each with its type and the options below it."""
    if dataclasses.is_dataclass(config):
        hints = typing.get_type_hints(type(config))
        return {
            name: (written(hints[name]), described(getattr(config, name)) if expressible(hints[name]) else None)
            for name in names(config)
        }
    if isinstance(config, list | tuple):
        return [described(item) for item in config]
    return list(config) if isinstance(config, dict) else None


def names(config: Any) -> list[str]:
    return [each.name for each in dataclasses.fields(config) if each.init and not each.name.startswith("_")]


def written(hint: Any) -> str:
    """A type as the file has it: code, which TOML cannot hold, is an object."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        return written(arguments[0])
    if origin in (Union, UnionType):
        return " | ".join(dict.fromkeys(map(written, arguments)))
    if hint is type(None):
        return "None"
    if not expressible(hint):
        return "object"
    if origin is Literal:
        return f"Literal[{', '.join(map(repr, arguments))}]"
    if origin is not None:
        return f"{origin.__name__}[{', '.join('...' if each is ... else written(each) for each in arguments)}]"
    return short(hint) if dataclasses.is_dataclass(hint) else getattr(hint, "__name__", str(hint))


def short(cls: type) -> str:
    """A class's name in the file: ``Validator`` for ``Validator.Config``."""
    name = cls.__qualname__.removesuffix(".Config").rpartition(".")[2]
    return f"Monarch{short(cls.__mro__[1])}" if name == "<locals>" else name  # made by monarch_trainer()


# The file ------------------------------------------------------------------------------------------------------------


class Writer:
    """Collects the classes that are met and writes them after those that they need."""

    def __init__(self) -> None:
        self.classes: dict[str, str] = {}

    def made(self, value: Any) -> str:
        """An expression for a value with the same options; numbers and texts are left out of it."""
        if dataclasses.is_dataclass(value):
            self.add(type(value))
            hints, arguments = typing.get_type_hints(type(value)), []
            for each in dataclasses.fields(value):
                if each.name not in names(value) or not expressible(hints[each.name]):
                    continue
                held, default = getattr(value, each.name), default_of(each)
                if default is dataclasses.MISSING or described(held) != described(default):
                    arguments.append(f"{each.name}={self.made(held)}")
            return f"{short(type(value))}({', '.join(arguments)})"
        if isinstance(value, list | tuple):
            inside = ", ".join(map(self.made, value))
            return f"[{inside}]" if isinstance(value, list) else f"({inside}{',' * (len(value) == 1)})"
        if isinstance(value, dict):
            return "{" + ", ".join(f"{key!r}: {self.made(item)}" for key, item in value.items()) + "}"
        return repr(type(value)()) if isinstance(value, bool | int | float | str) else "None"

    def add(self, cls: type) -> None:
        if short(cls) in self.classes or cls.__module__.startswith("monarch_titan.options"):
            return
        self.classes[short(cls)] = ""  # a class may hold its own kind
        above = (each for each in cls.__mro__[1:] if dataclasses.is_dataclass(each))
        parent = next((each for each in above if each.__qualname__ != "Configurable.Config"), None)
        if parent is not None:
            self.add(parent)
        hints, lines = typing.get_type_hints(cls), []
        for each in dataclasses.fields(cls):
            if each.name not in names(cls) or each.name not in vars(cls).get("__annotations__", {}):
                continue
            for kind in kinds(hints[each.name]):
                self.add(kind)
            hint, default = written(hints[each.name]), default_of(each)
            made = "" if default is dataclasses.MISSING else f" = {self.made(default)}"
            if dataclasses.is_dataclass(default) or isinstance(default, list | dict):
                made = f" = field(default_factory=lambda: {made[3:]})".replace("lambda: []", "list")
                made = re.sub(r"lambda: (\w+)\(\)", r"\1", made).replace("lambda: {}", "dict")
            elif "Literal" in hint:
                made = f" = {default!r}"
            elif "object" in hint:
                made = " = None"
            other = parent is not None and written(typing.get_type_hints(parent).get(each.name, hint)) != hint
            lines.append(f"    {each.name}: {hint}{made}{'  # type: ignore[assignment]' if other else ''}")
        del self.classes[short(cls)]
        self.classes[short(cls)] = "\n".join(
            [
                "@dataclass(kw_only=True, slots=True)",
                f"class {short(cls)}{f'({short(parent)})' if parent else ''}:",
                *(lines or ["    pass"]),
            ]
        )


def default_of(each: dataclasses.Field[Any]) -> Any:
    return each.default if each.default_factory is dataclasses.MISSING else each.default_factory()


def kinds(hint: Any) -> Iterator[type]:
    """The dataclasses in a type that TOML can make."""
    if dataclasses.is_dataclass(hint) and expressible(hint):
        yield hint
    for each in typing.get_args(hint):
        yield from kinds(each)


def text() -> str:
    """The whole file, before ruff has formatted it."""
    writer, made = Writer(), defaultdict(list)
    for module, name, config in configurations():
        made[writer.made(config)].append(f"{module}:{name}")
    classes = outline.torchtitan_classes()
    for cls in (classes.local_text, classes.streamed_text, classes.byte_tokenizer, classes.tokenizer):
        writer.add(cls)
    for name in CONVERTERS.values():
        writer.add(getattr(importlib.import_module("torchtitan.components.quantization"), name).Config)
    for mode in set(classes.checkpointing.values()) - {type(None)}:
        writer.add(mode)
    common = writer.made(config.optimizer)
    lines = [HEAD, f'SOURCES = "{outline.sources()}"', '"""The digest of the TorchTitan that this was made from."""']
    lines += ["\n\n".join(["", *writer.classes.values()]), f"\n\ndef adamw() -> Any:\n    return {common}\n\n"]
    lines += ["CONFIGURATIONS: list[tuple[str, Callable[[], Any]]] = ["]
    for expression, found in made.items():
        wrapped = "\n".join(f'"{line} "' for line in textwrap.wrap(" ".join(found), 100))
        lines.append(f"({wrapped}, lambda: {expression.replace(common, 'adamw()')}),")
    return "\n".join(
        [*lines, "]", '"""``module:function`` of some, and a configuration with the same options as theirs."""', ""]
    )


if __name__ == "__main__":
    from monarch_titan.titan.v3 import compat

    compat.install_cpu_device()
    with on_any_gpu():
        FILE.write_text(text(), encoding="utf-8")
    for arguments in (["format"], ["check", "--fix"], ["format"]):
        subprocess.run([sys.executable, "-m", "ruff", *arguments, "-q", str(FILE)], check=True)
