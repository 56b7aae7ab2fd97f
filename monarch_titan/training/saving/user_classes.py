"""Puts a replica's checkpointer between a user's subclass and TorchTitan's ``CheckpointManager``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from monarch_titan.installation.stock import method_hash, releases, users_methods
from monarch_titan.options.overlay import derive
from monarch_titan.titan import bases
from monarch_titan.titan.compat import owner
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints

WRITERS = ("dcp_save", "_purge_stale_checkpoints")
"""The methods of TorchTitan's way to save, which a replica calls at most for the final model."""

PLACES = ("_find_load_step", "_create_checkpoint_id")
"""The methods that choose and name checkpoints. Overrides are ignored: the controller chooses, and must find them."""

READERS = ("dcp_load", "_load_checkpoint")
"""The methods that load. Overrides are ignored if the user overrides ``dcp_save``, whose format they would expect."""


def for_replica(config: Any) -> Any:
    """Return a checkpointer's configuration that builds one for a replica, with the user's methods around ours."""
    user = owner(type(config))
    if issubclass(ReplicaCheckpoints, user):
        return derive(config, ReplicaCheckpoints.Config) if type(config) is user.Config else _derived(config)
    if not issubclass(user, bases.Checkpointer.__bases__):  # the start has refused it, unless checkpoints are off
        return config
    return _derived(config, user)


def _derived(config: Any, *user: type) -> Any:
    @dataclass(kw_only=True, slots=True)
    class Config(type(config)):  # type: ignore[misc]
        pass

    kind = owner(type(config))
    ours = {name: getattr(ReplicaCheckpoints, name) for name in _unused(kind) if name not in WRITERS}
    type(kind.__name__, (*user, ReplicaCheckpoints), {**ours, "Config": Config})  # this makes it the Config's owner
    return derive(config, Config)


def unused_methods(checkpointer: ReplicaCheckpoints) -> list[str]:
    """Return the methods of a user's subclass or fork that a replica's checkpoints do not use, as ``Class.name``."""
    inherited = users_methods(ReplicaCheckpoints).values()  # all methods of an edited file, whichever was edited
    released = {each for release in releases().values() for each in release.writers}
    return [
        method
        for name, method in _unused(type(checkpointer)).items()
        if method not in inherited or (name in WRITERS and _is_edited(name, released))
    ]


def _is_edited(name: str, released: set[str]) -> bool:
    try:
        return method_hash(getattr(ReplicaCheckpoints, name)) not in released
    except (OSError, TypeError, AssertionError):  # a patch without a source, such as a lambda
        return True


def _unused(kind: type) -> dict[str, str]:
    methods = users_methods(kind)
    inherited = users_methods(ReplicaCheckpoints)  # a fork's edited base class, whose other methods we call too
    overridden = {name for name, method in methods.items() if inherited.get(name) != method}
    ignored = [name for name in (*PLACES, *(READERS if "dcp_save" in overridden else ())) if name in overridden]
    names = (*WRITERS, *ignored)
    return {name: methods[name] for name in names if name in methods and hasattr(ReplicaCheckpoints, name)}
