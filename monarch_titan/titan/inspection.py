"""Tell TorchTitan's code from a project's own, about which this package's rules and estimates may be wrong."""

from __future__ import annotations

import contextlib
import inspect
import traceback
from collections.abc import Generator
from typing import Any

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.runtime.user_code import is_users
from monarch_titan.titan.compat import owner

EXPERIMENTS = "torchtitan.experiments."
"""The prefix of TorchTitan's experiments. They shard and train in their own ways, so they count as a user's code."""


class InspectionFailed(ConfigError):
    """Code failed when a check ran it outside of a trainer. It may work in a trainer, so this never stops a run."""


@contextlib.contextmanager
def inspecting(consequence: str = "") -> Generator[None]:
    """Turn any error other than ConfigError into InspectionFailed, whose message begins with ``consequence``."""
    start = f"{consequence}: " if consequence else ""
    try:
        yield
    except InspectionFailed as error:
        raise InspectionFailed(f"{start}{error}") from error
    except ConfigError:
        raise
    except Exception as error:
        raise InspectionFailed(f"{start}{one_line(error)}") from error


def _is_known_module(name: str) -> bool:
    return not (is_users(name) or name.startswith((EXPERIMENTS, "torchtitan_recipes.")))


def is_known(code: Any) -> bool:
    """Return whether a function or a class is TorchTitan's or this package's, and none of its methods is patched."""
    if not isinstance(code, type):
        return inspect.isfunction(code) and _is_known_module(code.__globals__.get("__name__", ""))
    bases = [base for base in code.__mro__ if base.__module__.startswith("torchtitan.")]
    members = [getattr(member, "__func__", member) for base in bases for member in vars(base).values()]
    return _is_known_module(code.__module__) and all(map(is_known, filter(inspect.isfunction, members)))


def builds_known(section: Any) -> bool:
    """Return ``is_known`` for the class that a configuration builds."""
    try:
        return is_known(owner(type(section)))
    except AttributeError:  # TorchTitan takes any object with a method build
        return False


def has_own_overrides(config: Any) -> bool:
    """Return whether ``override.imports`` may replace components. Only the trainers apply it."""
    return any("monarch_titan." not in str(each) for each in config.override.imports)


def may_work_in_trainer(error: BaseException) -> bool:
    """Return whether an error, or its cause, was raised below a project's own code or for lack of a GPU."""
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    if "torch.cuda" in modules or not all(map(_is_known_module, modules)):
        return True
    return error.__cause__ is not None and may_work_in_trainer(error.__cause__)
