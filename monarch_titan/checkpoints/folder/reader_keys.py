"""The keys under which TorchTitan's dataloaders keep the position of their reader, a data-parallel rank."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

RANK = "dp_rank_"
"""Precedes the reader's number, which counts through all shards."""


def readers_in(state: object) -> set[int]:
    """Return the readers whose positions a dataloader's state has. That of a user's dataloader may name none."""
    keys = state if isinstance(state, Mapping) else ()
    return {int(match[1]) for key in keys if (match := re.match(rf"{RANK}(\d+)", str(key)))}


def require_readers(state: object, readers: set[int]) -> None:
    """Raise RuntimeError if a state lacks a position. TorchTitan 0.3 would read the data from its beginning."""
    found = readers_in(state)
    if missing := readers - found:
        raise RuntimeError(f"a data position must be that of data rank {min(missing)}, got one of {sorted(found)}.")


def world_size_in(state: Mapping[str, Any]) -> int:
    """Return the number of readers of which a dataloader's state is one or several; 0 if it does not tell."""
    return int(state.get("world_size") or state.get("dp_world_size") or len(readers_in(state)))


def named_part(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the state itself or, if a user's dataloader wraps TorchTitan's, the state of the first of those."""
    if not readers_in(state):
        for part in (named_part(each) for each in state.values() if isinstance(each, Mapping)):
            if readers_in(part) and part.keys() & {"world_size", "dp_world_size"}:
                return part
    return state


def of_reader(state: Mapping[str, Any], reader: int) -> dict[str, Any]:
    """Return the state of one dataloader, given the merged state of all."""
    return {key: value for key, value in state.items() if readers_in({key: value}) <= {reader}}
