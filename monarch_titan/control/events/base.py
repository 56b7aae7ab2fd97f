"""The base class of all events, and their lines of JSON."""

from __future__ import annotations

import dataclasses
import functools
import json
import math
import re
import time
from dataclasses import dataclass, field
from typing import Any, ClassVar

OPTIONAL = "optional"
"""In the metadata of a field that a line has only if it is not 0."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Event:
    """Base of everything written to ``events.jsonl``."""

    kinds: ClassVar[dict[str, type[Event]]] = {}

    time: float = field(default_factory=time.time)
    """Seconds since the epoch, taken where the event happened."""


def event_kind(cls: type[Event]) -> type[Event]:
    """Register an event class under its name in snake case."""
    Event.kinds[re.sub(r"(?<!^)(?=[A-Z])", "_", cls.__name__).lower()] = cls
    return cls


@functools.cache
def _fields(cls: type[Event]) -> dict[str, Any]:
    """Return the annotation of each field."""
    return {each.name: each.type for each in dataclasses.fields(cls)}


@functools.cache
def _optional(cls: type[Event]) -> list[str]:
    return [each.name for each in dataclasses.fields(cls) if each.metadata.get(OPTIONAL)]


def to_json(event: Event) -> str:
    """Return one line of ``events.jsonl``, without the newline."""
    name = next(name for name, cls in Event.kinds.items() if cls is type(event))
    body: dict[str, Any] = {key: getattr(event, key) for key in _fields(type(event))}
    for key in _optional(type(event)):
        if not body[key]:
            del body[key]
    line = {"time": round(body.pop("time"), 3), "event": name, **body}
    try:
        return json.dumps(line, allow_nan=False)
    except ValueError:  # JSON has no NaN and no infinity, which a loss or a metric can be
        return json.dumps(json.loads(json.dumps(line), parse_constant=lambda _: None))


def from_json(line: str) -> Event:
    """Read back one line of ``events.jsonl``. Raises ValueError for an event this version does not know."""
    body = json.loads(line)
    cls = Event.kinds.get(name := body.pop("event"))
    if cls is None:
        raise ValueError(f"unknown event {name!r}; this version knows {', '.join(Event.kinds)}.")
    known = _fields(cls)
    body = {key: value for key, value in body.items() if key in known}
    body.update({key: _with_nan(value) for key, value in body.items() if known[key].rstrip("]").endswith("float")})
    if "pids" in body:
        body["pids"] = {int(rank): pid for rank, pid in body["pids"].items()}
    return cls(**body)


def _with_nan(value: Any) -> Any:
    """Return a float, or a table of floats, with NaN for each null."""
    if isinstance(value, dict):
        return {name: _with_nan(item) for name, item in value.items()}
    return math.nan if value is None else value
