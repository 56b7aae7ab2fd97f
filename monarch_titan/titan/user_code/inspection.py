"""Keeps this package's rules and estimates away from a project's own code, about which they may be wrong."""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Generator
from typing import Any

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.installation.stock import is_stock, is_stock_module
from monarch_titan.runtime.import_path import imported
from monarch_titan.titan.compat import owner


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


def builds_stock(section: Any) -> bool:
    """Return ``is_stock`` for the class that a configuration builds."""
    kind = owner(type(section))
    return kind is not None and is_stock(kind)


def has_own_overrides(config: Any) -> bool:
    """Return whether ``override.imports`` may replace components. Only the trainers apply it."""
    return any("monarch_titan." not in str(each) for each in config.override.imports)


def has_own_setup(config: Any) -> bool:
    """Return whether a user's code runs before the weights are loaded. It may add modules, or load weights itself."""
    callbacks = (imported(each) if isinstance(each, str) else each for each in config.monarch.callbacks)
    hooks = (getattr(callback, "on_setup", None) for callback in callbacks)
    parallelize = getattr(getattr(config, "model_spec", None), "parallelize_fn", None)
    is_own = any(not is_stock(code) for code in (*hooks, parallelize) if code is not None)
    return is_own or not builds_stock(config) or has_own_overrides(config)


def may_work_in_trainer(error: BaseException) -> bool:
    """Return whether an error, or its cause, was raised below a project's own code or for lack of a GPU."""
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    if "torch.cuda" in modules or not all(map(is_stock_module, modules)):
        return True
    return error.__cause__ is not None and may_work_in_trainer(error.__cause__)
