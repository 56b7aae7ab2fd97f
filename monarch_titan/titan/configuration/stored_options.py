"""Reads TorchTitan's options in a run's ``config.toml``, of any release. This module does not load TorchTitan."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from monarch_titan.checkpoints.folder.run_folder import CHECKPOINTS
from monarch_titan.installation.titan_releases import RELEASES
from monarch_titan.options.given import lookup
from monarch_titan.titan.configuration.names import IGNORED, name_in_0_4


def overrides_to_resume(stored: dict[str, Any], *, saved: int, steps: int) -> list[str]:
    """Return ``key=value`` for each option that would skip the newest checkpoint, end before it or save none.

    The keys are those of 0.3, which work on every release.

    Args:
        stored: the parsed ``config.toml``, with all options of the last start.
        saved: the step of the newest checkpoint.
        steps: the target step of the last start.
    """
    overrides = []
    checkpoint = _checkpoint(stored)
    if saved >= steps:
        more = 2 * saved
        overrides.append(f"training.steps={more}")
        planned = stored.get("optim", stored).get("lr_scheduler", {}).get("total_steps", "null")
        if planned != "null" and planned < more:
            # The change begins an excluded schedule anew, and without a length that covers the steps which are left.
            is_phase = "lr_scheduler" in checkpoint.get("exclude_from_loading", ())
            overrides.append(f"lr_scheduler.total_steps={'null' if is_phase else more}")
    if not checkpoint.get("enable", True):
        overrides.append("checkpoint.enable=true")
    if checkpoint.get("load_only"):
        overrides.append("checkpoint.load_only=false")
        if checkpoint.get("load_step", -1) != -1:  # it has not acted, since nothing was saved
            overrides.append("checkpoint.load_step=-1")
    return overrides


def target_step(stored: dict[str, Any]) -> int | None:
    """Return ``training.steps``, if the file has it."""
    return lookup(stored, "training.steps")


def keep_latest_k(stored: dict[str, Any], default: int) -> int:
    """Return the number of checkpoints that the run kept."""
    return _checkpoint(stored).get("keep_latest_k", default)


def checkpoint_location(stored: dict[str, Any]) -> str:
    """Return ``checkpoint.folder``, which is a folder or a URL."""
    return str(lookup(_checkpoint(stored), "folder", CHECKPOINTS))


def final_outputs(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the options that decide where, and in which forms, a run writes its last step."""
    names = ("folder", "last_save_model_only", "last_save_in_hf", "export_dtype")
    return {name: _checkpoint(stored).get(name) for name in names}


def for_branch(text: str, dump_folder: str, checkpoints: str) -> str:
    """Return the text of a ``config.toml`` with another ``dump_folder`` and checkpoint folder. Comments are kept.

    ``load_step`` and ``exclude_from_loading`` are reset, because they would act again in a branch.
    """
    import tomlkit

    document = tomlkit.parse(text)
    document["dump_folder"] = dump_folder
    if isinstance(table := _checkpoint(document), dict):
        table.update(folder=checkpoints, load_step=-1, exclude_from_loading=[])
    return tomlkit.dumps(document)


def saved_checkpoints(stored: dict[str, Any]) -> bool:
    """Return whether checkpoints were enabled."""
    return bool(lookup(_checkpoint(stored), "enable", True))


def shared_options(before: dict[str, Any], now: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Reduce the options that two releases of TorchTitan have stored, by dotted path, to those that both have.

    Both results have the paths of ``now``. Nothing can be said of an option that only one release lists.
    """
    earlier = {_newest_name(path): value for path, value in with_items(before) if path not in IGNORED}
    shared = {path: value for path, value in with_items(now) if _newest_name(path) in earlier}
    return {path: earlier[_newest_name(path)] for path in shared}, shared


def stored_value(stored: dict[str, Any], option: str) -> Any:
    """Return an option's value in the file of any release, or None if it has none."""
    values = (value for path, value in with_items(stored) if _newest_name(path) == _newest_name(option))
    return next((value for value in values if value != "null"), None)


def _newest_name(path: str) -> str:
    path = name_in_0_4(path)
    for release in RELEASES:
        path = release.moved_options.get(path, path)
    return path


def with_items(options: Mapping[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each path and value. A list of tables, as of optimizers, has a path for each of their keys."""
    for name, value in options.items():
        if isinstance(value, list) and value and isinstance(value[0], dict):
            yield f"{prefix}{name}", len(value)
            yield from with_items(dict(enumerate(value)), f"{prefix}{name}.")
        elif isinstance(value, dict):
            yield from with_items(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def _checkpoint(stored: dict[str, Any]) -> dict[str, Any]:
    return stored.get("checkpoint") or stored.get("checkpointer") or {}
