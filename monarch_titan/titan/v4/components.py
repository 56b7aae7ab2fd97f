"""The components that a file selects by name or switches on, where TorchTitan 0.4 has classes or None."""

from __future__ import annotations

import copy
import dataclasses
from typing import Any, cast

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import GrainDataLoader
from torchtitan.components.data.collators import TextCollator
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from torchtitan.components.validator import Validator
from torchtitan.config.override import derive
from torchtitan.distributed.activation_remat import (
    ActivationRematConfig,
    DefaultActivationRematConfig,
    FullActivationRematConfig,
)
from torchtitan.distributed.context_parallel import HeadTailCPLoadBalancer, PTRRFlexAttentionCPLoadBalancer

from monarch_titan.options.given import require
from monarch_titan.options.overlay import apply
from monarch_titan.options.settings import Settings
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.configuration.registry import BYTE_TOKENIZER, LOCAL_TEXT
from monarch_titan.titan.v4 import datasets, loggers, profilers
from monarch_titan.titan.v4.from_v3.presets import defaults_of_0_3
from monarch_titan.titan.v4.text_loader import LocalTextDataLoader

REMAT: dict[str, Any] = {
    "selective": DefaultActivationRematConfig,
    "full": FullActivationRematConfig,
    "none": type(None),
}
"""The class for each ``activation_remat.mode``."""

NAMED = f"be one of {', '.join([LOCAL_TEXT, *datasets.DATASETS])}"

BALANCER = "parallelism.context_parallel_load_balancer"

BALANCERS: dict[str | None, Any] = {
    "headtail": HeadTailCPLoadBalancer.Config,
    "ptrr": PTRRFlexAttentionCPLoadBalancer.Config,
    None: type(None),
}


def take_parallelism(present: Any, settings: Settings) -> Any:
    """Return ``[parallelism]`` with the user's options, and remove these from ``settings``."""
    if BALANCER in settings.items:
        settings.require(settings.value(BALANCER) in list(BALANCERS), BALANCER, 'be "headtail", "ptrr" or null')
        present = dataclasses.replace(present, context_parallel_load_balancer=BALANCERS[settings.take(BALANCER)]())
    return apply(present, settings.take_table("parallelism"), "parallelism")


def take_components(config: Any, settings: Settings) -> None:
    """Replace the sections whose classes the user selects, and remove the applied options from ``settings``."""
    config.dataloader = _loader(config.dataloader, settings, "dataloader")
    config.activation_remat = _remat(config.activation_remat, settings)
    if settings.below("checkpointer"):
        config.checkpointer = _checkpointer(config, settings)
    if settings.below("validator"):
        config.validator = _validator(config, settings)
    loggers.take_switches(config, settings)
    profilers.take_profilers(config, settings)
    select_tokenizer(config, settings.value("hf_assets_path"))


def select_tokenizer(config: Any, assets: str | None) -> None:
    """Switch to the tokenizer that a value of ``hf_assets_path`` stands for."""
    if assets == BYTE_TOKENIZER:
        config.tokenizer = ByteTokenizer.Config()
    elif assets is not None and type(config.tokenizer) is ByteTokenizer.Config:
        config.tokenizer = HuggingFaceTokenizer.Config()


def default_checkpointer(config: Any) -> Any:
    """Return the section that turning checkpoints on gives a configuration without one."""
    preset = defaults_of_0_3(config.torchtitan)
    return CheckpointManager.Config(**(preset.checkpointer if preset else {}))


def _checkpointer(config: Any, settings: Settings) -> Any:
    enable = settings.take("checkpointer.enable", kind=bool)
    section = config.checkpointer or default_checkpointer(config)
    if settings.value("checkpointer.last_save_in_hf") is True:
        # TorchTitan requires both. The run still saves a full checkpoint to resume from.
        settings.items["checkpointer.last_save_model_only"] = settings.items["checkpointer.last_save_in_hf"]
    section = apply(section, table := settings.take_table("checkpointer"), "checkpointer")
    if not enable:  # a program may yet move the run to a cluster, which turns checkpoints on
        origins = dataclasses.replace(config.torchtitan.origins, checkpointer=table.plain())
        config.torchtitan = config.torchtitan.with_origins(origins)
    return section if enable else None


def _validator(config: Any, settings: Settings) -> Any:
    path = "validator.enable"
    preset = defaults_of_0_3(config.torchtitan)
    enable = settings.value(path, kind=bool)
    section = copy.copy(config.validator)
    if section is None:
        rule = "be false for this model, unless the configuration function makes a validator"
        settings.require(not enable or hasattr(config.model, "layers"), path, rule)
        section = Validator.Config(**(preset.validator if preset else {}))
        cast("GrainDataLoader.Config", section.dataloader).shuffle = preset is None
    settings.take(path)
    if hasattr(section, "dataloader"):
        section.dataloader = _loader(section.dataloader, settings, "validator.dataloader")
    section = apply(section, settings.take_table("validator"), "validator")
    return section if enable else None


def _loader(loader: Any, settings: Settings, section: str) -> Any:
    """Return the loader for ``dataset`` and ``dataset_path``. They stay in ``settings`` if they are its fields."""
    dataset = f"{section}.dataset"
    folder = f"{section}.dataset_path"
    present = datasets.name_and_path(loader)
    local = isinstance(loader, LocalTextDataLoader.Config)
    name = settings.value(dataset, present[0], str)
    kept = {option: getattr(loader, option) for option in ("repeat", "num_mtp_layers") if hasattr(loader, option)}
    if name == LOCAL_TEXT:
        return loader if name == present[0] else LocalTextDataLoader.Config(**kept)
    if not (local or isinstance(loader, GrainDataLoader.Config)):
        return loader
    if not (name or present[0]) and hasattr(loader, "dataset_path"):  # a field of a project's subclass
        return loader
    if settings.value(folder) is not None:
        settings.value(folder, kind=str)
    if (name, settings.value(folder, present[1])) != present:
        settings.require(name in datasets.DATASETS, dataset, NAMED)
        settings.require(bool(name), folder, f"come with {dataset}, because this dataset is made in Python")
        has_path = name == "c4_test" or hasattr(datasets.DATASETS[name].source, "path")
        settings.require(has_path or not settings.value(folder), folder, f"be left out, because {name} names its files")
        text = local or isinstance(loader.collator, TextCollator.Config)
        settings.require(text, dataset, "be left out for a model that does not read plain text")
        loader = dataclasses.replace(
            datasets.in_stored_order(name) if local else loader,
            dataset=datasets.packed(name, settings.value(folder)),
            **kept,
        )
    settings.take(dataset)
    settings.take(folder)
    return loader


def named_in_python(loader: Any) -> Any:
    """Return the loader for a name that a program has put in the place of a dataset's object."""
    if not isinstance(name := loader.dataset, str):
        return loader
    if name == LOCAL_TEXT:
        return LocalTextDataLoader.Config(repeat=loader.repeat)
    require(name in datasets.DATASETS, "dataloader.dataset", NAMED, name)
    return dataclasses.replace(loader, dataset=datasets.packed(name))


def _remat(present: Any, settings: Settings) -> Any:
    """Return the policy that the mode names. Other regions than the mode's make it a custom policy."""
    mode = settings.take("activation_remat.mode")
    if mode is not None and type(present) is not REMAT[mode]:
        present = REMAT[mode]()
    if not settings.below("activation_remat"):
        return present
    present = present or DefaultActivationRematConfig()
    regions = {name: getattr(present, name) for name in ("save_regions", "recompute_regions")}
    custom = any(settings.value(f"activation_remat.{name}", value) != value for name, value in regions.items())
    custom |= bool(settings.value("activation_remat.block_overrides"))
    if custom and type(present) in REMAT.values():
        present = derive(present, ActivationRematConfig)  # type: ignore[arg-type]  # it takes any dataclass
    return apply(present, settings.take_table("activation_remat"), "activation_remat")


def selecting_keys(config: Any) -> dict[str, Any]:
    """Return the tables of keys that select the configuration's classes in a file."""
    keys: dict[str, Any] = {
        name: {"enable": getattr(config, name) is not None} for name in ("checkpointer", "validator")
    }
    if named := _dataset_keys(config.dataloader):
        keys["dataloader"] = named
    if named := _dataset_keys(getattr(config.validator, "dataloader", None)):
        keys["validator"]["dataloader"] = named
    for mode, kind in REMAT.items():
        if type(config.activation_remat) is kind:
            keys["activation_remat"] = {"mode": mode}
    for name, kind in BALANCERS.items():
        if type(config.parallelism.context_parallel_load_balancer) is kind:
            keys["parallelism"] = {"context_parallel_load_balancer": name}
    return keys | loggers.selecting_keys(config) | profilers.selecting_keys(config)


def _dataset_keys(loader: Any) -> dict[str, str]:
    name, path = datasets.name_and_path(loader)
    if name != LOCAL_TEXT and not isinstance(loader, GrainDataLoader.Config):
        return {}
    return {key: value for key, value in (("dataset", name), ("dataset_path", path)) if value}
