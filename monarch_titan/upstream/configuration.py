"""Hydra's loading of files, and the libraries' messages about configurations."""

from __future__ import annotations

import contextlib
import copy
import functools
import json
import logging
import operator
import os
from collections.abc import Callable, Generator
from typing import Any

from monarch_titan.errors import ConfigError, message_of


def edit_hydra_files(edit: Callable[[Any, str, str], dict[str, Any]]) -> None:
    """Pass the content, name and package of each file through ``edit`` before the current Hydra instance merges it.

    Hydra 1.3 has no public hook between placing a file in its package and merging it.
    """
    from hydra.core.global_hydra import GlobalHydra
    from omegaconf import OmegaConf

    loader = GlobalHydra.instance().config_loader()
    load = loader._load_single_config

    def load_edited(default: Any, repo: Any) -> Any:
        file = copy.copy(load(default, repo))
        content = OmegaConf.to_container(file.config)
        if isinstance(content, dict) and (edited := edit(content, default.config_path, default.package)) != content:
            file.config = OmegaConf.create(edited)
        return file

    loader._load_single_config = load_edited


def content_of(config: Any, edit: Callable[[Any], dict[str, Any]] = dict) -> Any:
    """Return the plain tree of a ``DictConfig``, with its references.

    A part of a larger configuration may refer to the rest. So its references are resolved here, in the tree that
    ``edit`` makes of the whole one.
    """
    from omegaconf import OmegaConf
    from omegaconf.errors import OmegaConfBaseException

    try:
        config = config if OmegaConf.is_config(config) else OmegaConf.create(dict(config))
        root: Any = config._get_root()
        is_part = root is not config
        if is_part and OmegaConf.is_dict(root):
            whole = OmegaConf.create(edit(OmegaConf.to_container(root)), flags={"allow_objects": True})
            OmegaConf.copy_cache(root, whole)  # for ${now:...}
            config = functools.reduce(operator.getitem, _keys_to(config), whole)
        tree = OmegaConf.to_container(config, resolve=is_part, enum_to_str=True)
    except OmegaConfBaseException as error:
        raise ConfigError(f"DictConfig: {message_of(error).rstrip('.')}.") from error
    return json.loads(json.dumps(tree, default=os.fsdecode))  # it may hold paths


def _keys_to(part: Any) -> list[Any]:
    parent = part._get_parent()
    return [] if parent is None else [*_keys_to(parent), part._key()]


@contextlib.contextmanager
def quiet_libraries() -> Generator[None]:
    """Suppress the libraries' log messages about configurations in a program that has not set up logging.

    TorchTitan 0.3 logs to the root logger, and warns about one of its own defaults for every new configuration.
    """
    root = logging.getLogger()
    pytree = logging.getLogger("torch.utils._pytree")
    null_handler = logging.NullHandler()
    level = pytree.level
    checkpointer = logging.getLogger("torchtitan.components.checkpointer.base")

    def worth_reading(record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith("initial_load_model_only=True has no effect")

    root.addHandler(null_handler)
    root.addFilter(worth_reading)
    checkpointer.addFilter(worth_reading)  # TorchTitan 0.4 has a logger per module
    pytree.setLevel(logging.ERROR)  # importing torchao on torch 2.13 logs a warning
    try:
        yield
    finally:
        pytree.setLevel(level)
        root.removeFilter(worth_reading)
        checkpointer.removeFilter(worth_reading)
        root.removeHandler(null_handler)
