"""The roles of a replica's ranks, as checkpoints record them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from monarch_titan.titan.contract import TitanOptions

RANK_LAYOUT = "rank_layout"
"""The layout's key in the options that a checkpoint records."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RankLayout:
    """The degrees of parallelism. TorchTitan's mesh has the first four in this order."""

    pp: int = 1
    dp: int = 1
    cp: int = 1
    tp: int = 1
    ep: int = 1
    dp_replicate: int = 1

    @classmethod
    def of(cls, options: TitanOptions) -> RankLayout:
        """Return the layout of a configuration."""
        return cls(
            pp=options.pp,
            dp=options.dp_ranks,
            cp=options.cp,
            tp=options.tp,
            ep=options.ep,
            dp_replicate=options.dp_replicate,
        )

    @classmethod
    def recorded(cls, options: Mapping[str, Any]) -> RankLayout | None:
        """Return the layout in a step's options, if they have one."""
        return cls(**options[RANK_LAYOUT]) if RANK_LAYOUT in options else None

    def record(self) -> dict[str, Any]:
        """Return the entry for a step's options."""
        return {RANK_LAYOUT: asdict(self)}

    def readers(self) -> list[int]:
        """Return rank -> its data-parallel rank. Ranks with the same one read the same batches."""
        return [reader for reader in range(self.dp) for _ in range(self.cp * self.tp)] * self.pp


ONE_RANK = RankLayout()
