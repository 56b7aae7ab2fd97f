"""Apply a user's options to a configuration of TorchTitan 0.3.

TOML holds values, but TorchTitan's configurations hold classes. Values such as ``dataset = "local_text"`` and
``mode = "full"`` are therefore replaced by the classes that they select.

Wrong keys and types are found without importing TorchTitan, using ``schema.py``. The schema is used only if it was
generated from the installed TorchTitan, and it never rejects an option that could be valid.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import hashlib
import importlib.util
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import OptionStatus, SourcedValue
from monarch_titan.options.overlay import apply, paths
from monarch_titan.options.sections import SECTIONS, Base
from monarch_titan.released import STALE_OVERRIDES
from monarch_titan.titan.names import refuse_names_of_0_4
from monarch_titan.titan.registry import BYTE_TOKENIZER, LOCAL_TEXT, has_replicas
from monarch_titan.titan.v3 import schema
from monarch_titan.titan.v3.base_config import base_config
from monarch_titan.titan.v3.quantization import check_converters


@dataclass(frozen=True, kw_only=True, slots=True)
class Classes:
    """The classes that a file selects by name, as in ``dataset = "local_text"`` or ``mode = "full"``."""

    local_text: Any
    streamed_text: Any
    byte_tokenizer: Any
    tokenizer: Any
    checkpointing: Mapping[str, Any]
    """The class for each ``activation_checkpoint.mode``."""
    derive: Callable[[Any, Any], Any]
    """Converts a configuration to another class."""


CLASSES = Classes(
    local_text=schema.LocalTextDataLoader,
    streamed_text=schema.HuggingFaceTextDataLoader,
    byte_tokenizer=schema.ByteTokenizer,
    tokenizer=schema.HuggingFaceTokenizer,
    checkpointing={
        "selective": schema.SelectiveAC,
        "full": schema.FullAC,
        "memory_budget": schema.MemoryBudgetAC,
        "none": type(None),
    },
    derive=lambda config, cls: cls(),
)
"""The schema's stand-ins for the selectable classes."""


def release() -> str:
    """Return the release whose names ``convert`` writes."""
    return "TorchTitan 0.3.0"


def check_keys(base: Base, given: SourcedValue) -> bool:
    """Raise ConfigError for a wrong key or type, without loading TorchTitan. Return whether the options are known."""
    if base.module.partition(".")[0] == "torchtitan_recipes":
        raise ConfigError(
            f"{given.value['torchtitan'].value['module'].where}: torchtitan.module: {base.module} is part of "
            'TorchTitan 0.4, but 0.3 is installed; install 0.4, or name a model of 0.3, such as "llama3".'
        )
    if (config := schema_config(base)) is not None:
        _apply(config, given, CLASSES, vars(schema))
    return config is not None


def apply_options(config: Any, given: SourcedValue) -> Any:
    """Return the configuration with the user's options. Raises ConfigError for a wrong key, type or value."""
    if has_replicas(config, given):  # or TorchTitan would refuse experts and pipelines for graphs that stay off
        config = copy.copy(config)
        config.training = dataclasses.replace(config.training, disable_cuda_graphs=True)
    config = _apply(config, given, torchtitan_classes(), None)
    config.override.imports = [entry for entry in config.override.imports if not str(entry).startswith(STALE_OVERRIDES)]
    return config


def renamed_rows(base: Any, given: SourcedValue, rows: list[OptionStatus]) -> list[OptionStatus]:
    """Return the status of each key under this version's names, which ``rows`` has already."""
    return rows


def _apply(config: Any, given: SourcedValue, classes: Classes, converters: Mapping[str, Any] | None) -> Any:
    refuse_names_of_0_4(config, given)
    content = given.plain()
    if (mode := _lookup(content, "activation_checkpoint.mode")) not in (None, *classes.checkpointing):
        where = given.value["activation_checkpoint"].value["mode"].where
        choices = ", ".join(f'"{name}"' for name in classes.checkpointing)
        raise ConfigError.must("activation_checkpoint.mode", f"be one of {choices}", repr(mode), where=where)
    select_components(config, content, classes)
    if (tables := given.value["torchtitan"].value.get("converters")) is not None:
        check_converters(tables, converters)
    return apply(config, _with_model_only(_without_mode(given)))


@functools.cache
def native_paths(module: str = "llama3", flavor: str = "debugmodel") -> frozenset[str]:
    """Return the dotted paths of all options of a model's configuration."""
    base = Base(module=module, flavor=flavor)
    if (config := schema_config(base)) is not None:
        modes = CLASSES.checkpointing
    else:
        config, modes = base_config(base), checkpointing_modes()
    kinds = [mode for mode in modes.values() if dataclasses.is_dataclass(mode)]
    mode_paths = [f"activation_checkpoint.{path}" for mode in kinds for path in ["mode", *paths(mode())]]
    own = {name: section() for name, section in SECTIONS.items()} | {"dataloader": CLASSES.local_text()}
    return frozenset([*paths(config), *mode_paths, *paths(own)])


def extra_keys(config: Any) -> dict[str, dict[str, str]]:
    """Return the keys, by section, that select the configuration's classes in a file but are not fields."""
    mode = {kind: name for name, kind in checkpointing_modes().items()}.get(type(config.activation_checkpoint))
    return {"activation_checkpoint": {"mode": mode}} if mode is not None else {}


def match_components(base: Any, config: Any) -> None:
    """Give ``base`` the classes that a file written from ``config`` would select."""
    validation = getattr(config.validator, "dataloader", None)
    content = {
        "hf_assets_path": config.hf_assets_path,
        "dataloader": {"dataset": config.dataloader.dataset},
        "validator": {"dataloader": {"dataset": getattr(validation, "dataset", None)}},
    }
    select_components(base, content | extra_keys(config))


@functools.cache
def source_digest() -> str:
    """Return a digest of the installed TorchTitan's source files, which also tells forks apart."""
    spec, digest = importlib.util.find_spec("torchtitan"), hashlib.blake2b(digest_size=16)
    for folder in spec.submodule_search_locations or () if spec is not None else ():
        for path in sorted(Path(folder).rglob("*.py")):
            digest.update(path.relative_to(folder).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()


def schema_config(base: Base) -> Any:
    """Return the schema's stand-in for the configuration that ``base`` names, or None if the schema may not apply."""
    name = f"{base.module}:{base.config}"
    factory = next((make for names, make in schema.CONFIGURATIONS if name in names.split()), None)
    return factory() if factory is not None and source_digest() == schema.SOURCES else None


def checkpointing_modes() -> dict[str, Any]:
    """Return the configuration class for each ``activation_checkpoint.mode``."""
    from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC

    return {
        "selective": SelectiveAC.Config,
        "full": FullAC.Config,
        "memory_budget": MemoryBudgetAC.Config,
        "none": type(None),
    }


def torchtitan_classes() -> Classes:
    """Import and return the real selectable classes."""
    from torchtitan.components.tokenizer import HuggingFaceTokenizer
    from torchtitan.config.override import derive
    from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader

    from monarch_titan.titan.byte_tokenizer import ByteTokenizer
    from monarch_titan.titan.text_loader import LocalTextDataLoader

    return Classes(
        local_text=LocalTextDataLoader.Config,
        streamed_text=HuggingFaceTextDataLoader.Config,
        byte_tokenizer=ByteTokenizer.Config,
        tokenizer=HuggingFaceTokenizer.Config,
        checkpointing=checkpointing_modes(),
        derive=derive,
    )


def select_components(config: Any, content: Mapping[str, Any], classes: Classes | None = None) -> None:
    """Switch in place to the dataloaders, tokenizer and activation checkpointing that ``content`` selects.

    Args:
        content: the user's options as plain tables.
        classes: the classes to select from, by default the real ones.
    """
    classes = classes or torchtitan_classes()

    def loader_for(loader: Any, dataset: str | None) -> Any:
        local = isinstance(loader, classes.local_text)
        if dataset is None or local == (dataset == LOCAL_TEXT):
            return loader
        if local:
            return classes.derive(loader, classes.streamed_text)
        # TorchTitan's interleaved loaders have a field "sources" of another type.
        return dataclasses.replace(classes.derive(loader, classes.local_text), sources=[])

    config.dataloader = loader_for(config.dataloader, _lookup(content, "dataloader.dataset"))
    if (dataset := _lookup(content, "validator.dataloader.dataset")) is not None:
        loader = loader_for(getattr(config.validator, "dataloader", None), dataset)
        config.validator = dataclasses.replace(config.validator, dataloader=loader)
    assets = content.get("hf_assets_path")
    if assets == BYTE_TOKENIZER:
        config.tokenizer = classes.byte_tokenizer()
    elif assets is not None and type(config.tokenizer) is classes.byte_tokenizer:
        config.tokenizer = classes.tokenizer()
    if (mode := _lookup(content, "activation_checkpoint.mode")) is not None:
        modes = classes.checkpointing
        if type(config.activation_checkpoint) is not modes[mode]:
            config.activation_checkpoint = modes[mode]()


def _lookup(content: Mapping[str, Any], path: str) -> Any:
    value: Any = content
    for name in path.split("."):
        value = value.get(name) if isinstance(value, Mapping) else None
    return value


def _without_mode(given: SourcedValue) -> SourcedValue:
    """Return the options without ``activation_checkpoint.mode``, which selects a class and is not a field."""
    section = given.value.get("activation_checkpoint")
    if section is None or not isinstance(section.value, dict) or "mode" not in section.value:
        return given
    rest = {name: item for name, item in section.value.items() if name != "mode"}
    value = dict(given.value) | {"activation_checkpoint": dataclasses.replace(section, value=rest)}
    if section.value["mode"].plain() == "none":
        if rest:
            option, item = next(iter(rest.items()))
            raise ConfigError(f'activation_checkpoint.{option} has no meaning with mode "none".', where=item.where)
        del value["activation_checkpoint"]
    return dataclasses.replace(given, value=value)


def _with_model_only(given: SourcedValue) -> SourcedValue:
    """Add ``checkpoint.last_save_model_only`` if a model is to be exported, because TorchTitan requires both.

    The run still saves a full checkpoint to continue from.
    """
    section = given.value.get("checkpoint")
    exported = section.value.get("last_save_in_hf") if section and isinstance(section.value, dict) else None
    if exported is None or exported.value is not True:
        return given
    section = dataclasses.replace(section, value=section.value | {"last_save_model_only": exported})
    return dataclasses.replace(given, value=given.value | {"checkpoint": section})
