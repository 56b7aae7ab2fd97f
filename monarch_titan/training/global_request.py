"""What all replicas do together because one of them wishes it: they agree on it in an outer step."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import torch
import torch.distributed as dist

# A replica says 1 to be there, and these besides.
ENDS, SAVES = 1, 2


@dataclass(frozen=True, kw_only=True, slots=True)
class GlobalRequest:
    """What one replica wishes, or what all have agreed on."""

    ends: bool = False
    """That training ends now, with a last checkpoint."""
    saves: bool = False
    """That a checkpoint is written now."""
    lr_factor: float = 0.0
    """What the learning rate's schedule is multiplied by from now on; 0 for no wish."""

    def code(self) -> tuple[float, float]:
        """Two numbers that a sum with zeros leaves as they are. The first is never 0: whoever says so is there."""
        return 1.0 + ENDS * self.ends + SAVES * self.saves, self.lr_factor

    @classmethod
    def of(cls, codes: Iterable[tuple[float, float]]) -> GlobalRequest:
        """What follows from the codes of all, with zeros for those that are not there. Of learning rates, the first
        replica's is taken.
        """
        said = [(round(code) - 1, factor) for code, factor in codes if code]
        return cls(
            ends=any(flags & ENDS for flags, _ in said),
            saves=any(flags & SAVES for flags, _ in said),
            lr_factor=next((factor for _, factor in said if factor), 0.0),
        )

    def on_all_ranks(self, device: torch.device) -> GlobalRequest:
        """The same on every rank of the replica, who all come here together: what any of them wishes."""
        wishes = torch.tensor([self.ends, self.saves, self.lr_factor], dtype=torch.float32, device=device)
        if dist.get_world_size() > 1:
            dist.all_reduce(wishes, dist.ReduceOp.MAX)
        ends, saves, lr_factor = wishes.tolist()
        return GlobalRequest(ends=bool(ends), saves=bool(saves), lr_factor=lr_factor)
