"""Copies the options of a configuration, and shares the user's objects in it."""

from __future__ import annotations

import copy
import dataclasses
from typing import TYPE_CHECKING, Any

from monarch_titan.control.restart_policy import RecoveryPolicy

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer


def copy_config(config: MonarchTrainer.Config, *shared: object) -> MonarchTrainer.Config:
    """Return a copy of the configuration.

    The callbacks, their arguments, a recovery policy's own attributes and the objects in ``shared`` are not copied.
    """
    monarch = config.monarch
    own = (*monarch.callbacks, monarch.callback_options, *_own_state(monarch.recovery).values())
    return copy_tree(config, *own, *shared)


def copy_tree(tree: Any, *shared: object) -> Any:
    """Copy the lists, dictionaries and mutable dataclasses of a tree, except ``shared``. No constructor runs."""
    copies: dict[int, Any] = {id(each): each for each in shared}

    def visit(value: Any) -> Any:
        if id(value) in copies:
            return copies[id(value)]
        if not (type(value) in (list, dict) or _is_mutable_dataclass(value)):
            return value
        result = copies[id(value)] = copy.copy(value)
        if type(value) is list:
            result[:] = map(visit, value)
        elif type(value) is dict:
            result.update({key: visit(item) for key, item in value.items()})
        else:
            for each in dataclasses.fields(value):
                item = getattr(value, each.name, None)
                if (copied := visit(item)) is not item:
                    object.__setattr__(result, each.name, copied)  # must not be recorded as a user's assignment
        return result

    return visit(tree)


def _is_mutable_dataclass(value: object) -> bool:
    parameters = getattr(type(value), "__dataclass_params__", None)
    return parameters is not None and not parameters.frozen


def return_own_state(used: RecoveryPolicy, original: RecoveryPolicy) -> None:
    """Write the attributes that a user's policy has set during the run, such as a count, back to ``original``.

    The controller has worked on ``used``, a copy of that policy.
    """
    for name, value in _own_state(used).items():
        object.__setattr__(original, name, value)


def _own_state(policy: RecoveryPolicy) -> dict[str, Any]:
    """Return the attributes that a subclass adds to the options."""
    if not dataclasses.is_dataclass(policy):  # the checks report it
        return {}
    names = {each.name for each in dataclasses.fields(policy)} | getattr(policy, "__dict__", {}).keys()
    names -= {each.name for each in dataclasses.fields(RecoveryPolicy)}
    return {name: getattr(policy, name) for name in names if hasattr(policy, name)}
