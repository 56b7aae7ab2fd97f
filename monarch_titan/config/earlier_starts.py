"""What a run keeps from its earlier starts: the defaults of then, its checkpoints, and the model that it began with."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.control.folder.checkpoints import last_config, saved_options
from monarch_titan.control.folder.retention import KEEP, exempt_all
from monarch_titan.errors import ConfigError
from monarch_titan.runtime.files import write_atomically
from monarch_titan.titan import installed, stored_options
from monarch_titan.titan.hf import hub
from monarch_titan.titan.hf.safetensors_folder import digest

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

FIRST_MODEL = "first_model.json"
"""The file in a run's folder that identifies its ``torchtitan.model``."""


def tokenization_of(options: Mapping[str, Any]) -> Any:
    """Return ``torchtitan.tokenization`` of a checkpoint's options. Version 0.1.0 had only TorchTitan's."""
    return options.get("torchtitan", {}).get("tokenization", "torchtitan")


def keep_defaults(config: MonarchTrainer.Config) -> list[str]:
    """Give the options that are not set, and whose default has changed, the values of the run. Returns notes."""
    run, options, notes = Path(config.dump_folder), installed.titan_options(config), []
    previous = saved_options(run) if options.checkpoints else None
    if config.torchtitan.tokenization is None:
        kept = "transformers" if previous is None else tokenization_of(previous)
        config.torchtitan = dataclasses.replace(config.torchtitan, tokenization=kept)
        if kept == "torchtitan" and options.tokenizer_folder:
            notes.append(
                'torchtitan.tokenization stays "torchtitan", as when the run began; new runs use "transformers"'
            )
    outer, last = config.fault_tolerance.outer_optimizer, last_config(run) if previous is not None else {}
    before = last.get("fault_tolerance", {}).get("outer_optimizer", {})
    if outer.ramp_is_default and before.get("momentum") == outer.momentum:
        outer.ramp_momentum = before.get("ramp_momentum", False)
    if config.monarch.save_inner_optimizer == "auto":
        inner = last.get("monarch", {}).get("save_inner_optimizer", "each")
        config.monarch.save_inner_optimizer = "once" if previous is None else inner
    if (recovery := config.monarch.recovery).max_window_factor is None:
        earlier = last.get("monarch", {}).get("recovery", {}).get("max_window_factor", 0.0)
        recovery.max_window_factor = recovery.window_factor if previous is None else earlier
    if config.fault_tolerance.process_group == "auto" and _has_used_gloo_on_gpus(config, last):
        config.fault_tolerance.process_group = "gloo"
    return notes


def _has_used_gloo_on_gpus(config: MonarchTrainer.Config, last: Mapping[str, Any]) -> bool:
    """Return whether the run's last start did so. In version 0.1.0, ``auto`` meant gloo from torch 2.15 on."""
    if not installed.titan_options(config).may_use_gpus:
        return False
    before = last.get("fault_tolerance", {}).get("process_group")
    is_old = "state_transport" not in last.get("monarch", {})
    return before == "gloo" or (before == "auto" and is_old and torch.__version__ >= "2.15")  # compared as versions


def keep_checkpoints(config: MonarchTrainer.Config, folders: list[Path]) -> list[str]:
    """Exempt the checkpoints that were written under a larger ``keep_latest_k``. Returns notes.

    Call it before the run's ``config.toml`` is replaced.
    """
    last, limit = last_config(Path(config.dump_folder)), installed.checkpoint_format(config).options.keep_latest_k
    before = stored_options.keep_latest_k(last, limit)
    if not limit or 0 < before <= limit:
        return []
    try:
        steps = exempt_all(folders)
    except OSError as error:
        raise ConfigError.must("dump_folder", "be writable", f"{error.filename!r}: {error.strerror}") from error
    option = installed.option_name("checkpoint.keep_latest_k")
    note = f"the {len(steps)} checkpoints that were written with {option} = {before} stay until you delete them"
    return [f"{note}, or their files {KEEP}"] if steps else []


def keep_first_model(config: MonarchTrainer.Config, step: int) -> None:
    """Record the published model of a new run. Raises ConfigError if a run continues with another one.

    Args:
        step: that of the checkpoint to continue from, or 0.
    """
    base, run = config.torchtitan, Path(config.dump_folder)
    if not base.model or base.train_from_scratch:
        return
    folder = installed.checkpoint_format(config).options.initial_load_path
    now = _identity(base.model, base.revision, folder, installed.titan_options(config).tokenizer_folder)
    first = _first_model(run, step) if step else now
    if None not in (first["weights"], now["weights"]):
        same = first["weights"] == now["weights"]
    else:  # a folder may have moved, or have been downloaded
        both_named = first["model"] and not any(hub.is_local(each["model"]) for each in (first, now))
        same = not both_named or (first["model"], first["revision"]) == (base.model, base.revision)
    other = "weights"
    if same and None not in (first["tokens"], now["tokens"]):
        same, other = first["tokens"] == now["tokens"], "tokens"
    if not same:
        name, got = (f"{each['model']!r}{each['revision'] and ' at '}{each['revision'][:8]}" for each in (first, now))
        raise ConfigError(
            f"torchtitan.model must be the model that the run in {run} began with, {name}, got {got} with other "
            f"{other}: use another dump_folder to start a new run.",
            option="torchtitan.model",
        )
    with contextlib.suppress(OSError):  # writing config.toml reports a full disk
        write_atomically(run / FIRST_MODEL, json.dumps(first if first["weights"] else now))


def _identity(model: str, revision: str, weights: str | None, tokenizer: str | None) -> dict[str, Any]:
    """Describe a model by its name, and by checksums of the weights and of the vocabulary in two folders."""
    tokens = None
    with contextlib.suppress(OSError, ValueError, KeyError):
        if tokenizer is not None:
            vocabulary = json.loads(Path(tokenizer, "tokenizer.json").read_bytes())["model"]["vocab"]
            tokens = hashlib.sha256(json.dumps(vocabulary, sort_keys=True).encode()).hexdigest()[:16]
    return {
        "model": model,
        "revision": revision,
        "weights": digest(Path(weights)) if weights else None,
        "tokens": tokens,
    }


def _first_model(run: Path, step: int) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError):
        return json.loads((run / FIRST_MODEL).read_text(encoding="utf-8"))
    base = (saved_options(run, step) or {}).get("torchtitan", {})  # of version 0.1.0
    model = base.get("model", "")
    return _identity(model, base.get("revision", ""), model, last_config(run).get("hf_assets_path", model))
