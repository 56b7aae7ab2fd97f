"""Configurations of TorchTitan's own TorchFT trainer, whose place this package takes.

Only that trainer's own classes are replaced. A user's class stays, or is refused if it derives from one of them.
"""

from __future__ import annotations

import dataclasses
import sys
from typing import Any

from monarch_titan.errors import ConfigError
from monarch_titan.installation.stock import has_released_name, is_as_released
from monarch_titan.options.sections import FaultTolerance, Float8Comm
from monarch_titan.titan.compat import owner

PACKAGE = "torchtitan.experiments.torchft"

REPLACED = tuple(f"{PACKAGE}.{name}" for name in ("checkpoint", "config.job_config", "manager", "optimizer", "trainer"))
"""The modules whose classes a replica does not run."""


def is_part(kind: type) -> bool:
    """Return whether a class is one of that trainer's."""
    return kind.__module__ in REPLACED


def is_used_by(config: Any) -> bool:
    """Return whether a configuration builds that trainer. Raises ConfigError for a subclass or an edit of it."""
    trainer = owner(type(config))
    if not is_part(trainer) and any(map(is_part, trainer.__mro__)):
        raise _refusal(trainer, "torchtitan.trainer.Trainer")
    edited = [name for name in REPLACED if name in sys.modules and not is_as_released(name)] if is_part(trainer) else []
    if edited:
        problem = f"your changes in {', '.join(edited)} would have no effect, because this package takes its place"
        remedy = "undo them, and make them in a subclass of torchtitan.trainer.Trainer"
        raise ConfigError.about(
            "torchtitan.config", f"it builds TorchTitan's TorchFT trainer, and {problem}: {remedy}."
        )
    return is_part(trainer)


def replaced(section: Any, plain: type, **changes: Any) -> Any:
    """Return a section as the class ``plain`` if it is that trainer's. Raises ConfigError if that would lose code."""
    from torchtitan.config.override import derive

    if not any(map(is_part, type(section).__mro__)):
        return dataclasses.replace(section, **changes) if changes else section
    _require_nothing_added(section, f"{plain.__module__}.{plain.__qualname__}")
    return derive(section, plain, **changes)


def our_sections(config: Any) -> dict[str, Any]:
    """Return the sections of this package that take the place of that trainer's ``fault_tolerance``."""
    section = config.fault_tolerance
    _require_nothing_added(section, "torchtitan.config.Configurable.Config, as another section")
    names = {each.name for each in dataclasses.fields(FaultTolerance)} - {"process_group"}
    shared = {each.name: getattr(section, each.name) for each in dataclasses.fields(section) if each.name in names}
    quantizes = section.should_quantize
    return {"fault_tolerance": FaultTolerance(**shared), "float8_comm": Float8Comm(between_replicas=quantizes)}


def _require_nothing_added(section: Any, base: str) -> None:
    """Refuse a user's subclass, unless it only has other defaults."""
    kind = type(section)
    if not is_part(builds := owner(kind)):
        raise _refusal(builds, base)
    known = {name for each in kind.__mro__ if has_released_name(each.__module__) for name in vars(each)}
    own = (each for each in kind.__mro__ if not has_released_name(each.__module__))
    if {name for each in own for name in vars(each) if not name.startswith("__")} - (known - {"build"}):
        raise _refusal(kind, base)


def _refusal(kind: type, base: str) -> ConfigError:
    problem = f"{kind.__module__}.{kind.__qualname__} extends a class of TorchTitan's TorchFT trainer"
    return ConfigError.about("torchtitan.config", f"{problem}, whose place this package takes: derive it from {base}.")
