"""Keeps the values of a user's state that differ between ranks. Torch saves each key once, from any rank.

A key has the value of the reporting rank or, if that lacks the key, of the first rank with it. Torch's own loader and
another layout of ranks load that one. Each other value is saved once, under a key that names its ranks::

    train_state.best    of_ranks.1,2,3.train_state.best

DTensors keep their keys, so torch reshards them.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
import xxhash
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex

from monarch_titan.options.given import is_within
from monarch_titan.snapshots.serialization import as_bytes, is_plain
from monarch_titan.training.saving.rank_layout import RankLayout

DATALOADER = "dataloader"
"""TorchTitan's key of the position in the replica's own shard."""

OF_RANKS = "of_ranks"
KEY_OF_RANKS = re.compile(rf"{OF_RANKS}\.(?P<ranks>[\d,]+)\.(?P<key>.*)", re.DOTALL)


@dataclass(frozen=True, kw_only=True)
class RankPlan(dcp.SavePlan):
    """A rank's plan, with the means to compare its values with those of other ranks."""

    hashes: Mapping[str, bytes]
    """Key -> ``hash_of`` its value, for those that may differ."""
    reports: bool
    """Whether this is the reporting rank."""


def hash_of(value: object) -> bytes:
    """Return a hash of a CPU tensor or another value."""
    if isinstance(value, torch.Tensor) and is_plain(value) and value.numel():
        checksum = xxhash.xxh3_128(f"{value.dtype} {value.shape}".encode())
        checksum.update(as_bytes(value).numpy().data)
        return checksum.digest()
    return xxhash.xxh3_128_digest(value if isinstance(value, bytes) else pickle.dumps(value))


def separate(plans: Sequence[RankPlan]) -> list[dcp.SavePlan]:
    """Return the plans of all ranks with a key for each distinct value."""
    holders: dict[str, dict[bytes, list[int]]] = {}
    for rank in sorted(range(len(plans)), key=lambda rank: not plans[rank].reports):
        for key, value in plans[rank].hashes.items():
            holders.setdefault(key, {}).setdefault(value, []).append(rank)
    names: list[dict[str, str]] = [{} for _ in plans]
    for key, by_value in holders.items():
        for ranks in list(by_value.values())[1:]:
            name = f"{OF_RANKS}.{','.join(map(str, ranks))}.{key}"
            for rank in ranks:
                names[rank][key] = name
    return list(map(_renamed_plan, plans, names))


def _renamed_plan(plan: RankPlan, names: Mapping[str, str]) -> dcp.SavePlan:
    items = [
        replace(item, index=_renamed(item.index, names)) if item.index.fqn in names else item for item in plan.items
    ]
    paths = {name: tuple(name.split(".", 2)) for name in names.values()}
    return dcp.SavePlan(items, planner_data=plan.planner_data | paths)


def _renamed(index: MetadataIndex, names: Mapping[str, str]) -> MetadataIndex:
    return replace(index, fqn=names.get(index.fqn, index.fqn))


def index_in_state(index: MetadataIndex) -> MetadataIndex:
    """Return the index that a value had before ``separate``."""
    match = KEY_OF_RANKS.fullmatch(index.fqn)
    return replace(index, fqn=match["key"]) if match else index


class RankValues(dcp.DefaultLoadPlanner):
    """Loads each rank's own values, if the layout of the ranks is the saved one.

    In another layout with the same data-parallel degree, a rank loads the data position of its data-parallel rank.

    Args:
        excluded: the keys that keep their present values.
    """

    def __init__(self, rank: int, layout: RankLayout, saved: RankLayout | None, excluded: Collection[str] = ()) -> None:
        super().__init__()
        self._excluded = excluded
        self._rank = rank if saved == layout else None
        self._reading_rank = self._rank
        if saved is not None and saved != layout and saved.dp == layout.dp:
            self._reading_rank = saved.readers().index(layout.readers()[rank])
        self._names: dict[str, str] = {}

    def set_up_planner(self, state_dict: Any, metadata: Metadata | None = None, is_coordinator: bool = False) -> None:
        assert metadata is not None
        entries = metadata.state_dict_metadata
        for match in filter(None, map(KEY_OF_RANKS.fullmatch, entries)):
            rank = self._reading_rank if match["key"].startswith(f"{DATALOADER}.") else self._rank
            if str(rank) in match["ranks"].split(","):
                self._names[match["key"]] = match.string
        own = {key: entries[name] for key, name in self._names.items()}
        metadata = replace(metadata, state_dict_metadata=self._wanted(entries | own))
        super().set_up_planner(state_dict, metadata, is_coordinator)
        self.state_dict = self._wanted(self.state_dict)

    def _wanted(self, entries: Mapping[str, Any]) -> dict[str, Any]:
        return {
            key: entry for key, entry in entries.items() if not any(is_within(key, each) for each in self._excluded)
        }

    def create_local_plan(self) -> dcp.LoadPlan:
        plan = super().create_local_plan()
        items = [replace(item, storage_index=_renamed(item.storage_index, self._names)) for item in plan.items]
        return replace(plan, items=items)
