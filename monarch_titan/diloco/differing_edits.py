"""Keeps an edit that has another result in each replica, such as a reset with a generator of the user's own.

The mean of n independent draws has 1/sqrt(n) of their deviation. So the edited segments of such a parameter are taken
from one member. That gives up the other members' training of them in one window, which is the smaller error once the
edits have moved the members further apart than their training has. A mask or a rescaling does not do that.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import torch
from torch.distributed import ReduceOp

from monarch_titan.diloco.fragments import Fragment
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.rank.weight_edits import segment_sums, segments

MIN_SPREAD = 2.0
"""Edits differ if the members are this many times as far apart with them as without. It leaves room for noise."""


class MembersEdits:
    """What the members of an attempt have edited in its fragment. All of them create it, before they sum the values.

    Args:
        edited: the parameters that this member has edited.
        replicas: the number of replicas that the run can have.
    """

    def __init__(
        self, manager: ReplicaManager, fragment: Fragment, edited: Collection[str], replicas: int, device: torch.device
    ) -> None:
        self._manager = manager
        self._fragment = fragment
        replica = manager.context.replica
        own = [fragment.weight * (each == replica) for each in range(replicas)]
        own += [bool(fragment.weight) and name in edited for name in fragment.names]
        total = self._sum(torch.tensor(own, dtype=torch.float64, device=device)).tolist()
        weights = total[:replicas]
        editors = dict(zip(fragment.names, total[replicas:], strict=True))
        self.exist = any(editors.values())
        self._members = sum(map(bool, weights))
        self._names = [name for name, count in editors.items() if count == self._members > 1]
        """The parameters that all members with a weight have edited."""
        is_chosen = replica == weights.index(max(weights))
        self._factor = sum(weights) / (fragment.weight or 1.0) if is_chosen else 0.0
        """For this member's values in the segments that are taken from one: that one gets the weight of all."""

    def choose_segments(self, values: torch.Tensor, shifts: Mapping[str, torch.Tensor]) -> float:
        """Leave the segments with differing edits to one member, and return by how much a value may have grown.

        Args:
            values: the fragment's pseudo-gradient, times its weight.
            shifts: name -> ``WeightEdits.shifts``.
        """
        if not self._names:
            return 1.0
        views = dict(zip(self._fragment.names, self._fragment.state.views(values), strict=True))
        shards = dict(zip(self._fragment.names, (shard for shard, _ in self._fragment.pairs()), strict=True))
        moments = [self._moments(views[name], shards[name], shifts[name]) for name in self._names]
        totals = self._sum(torch.cat(moments, dim=1)).split([each.shape[1] for each in moments], dim=1)
        for name, total in zip(self._names, totals, strict=True):
            view = segments(views[name])
            per_row = view.shape[-2] if views[name].dim() > 1 else 1
            factors = torch.where(self._differ(total.unflatten(1, (-1, per_row))), self._factor, 1.0)
            view *= factors.view(*view.shape[:-1], 1)
        return max(1.0, self._factor)

    def _moments(self, view: torch.Tensor, shard: torch.Tensor, shifts: torch.Tensor) -> torch.Tensor:
        """Return this member's terms of ``_differ``, of shape (8, segments)."""
        weight = self._fragment.weight
        moved = -segment_sums(view).double() / (weight or 1.0)
        moves = torch.stack([moved, (moved - shifts).nan_to_num(0.0)])
        after = segment_sums(shard).double()
        before = (after - shifts).nan_to_num(0.0)
        products = torch.stack([before * before, before * after, after * after])
        return torch.cat([(shifts != 0)[None], moves, moves.square(), products]) * bool(weight)

    def _differ(self, total: torch.Tensor) -> torch.Tensor:
        """Return the segments to take from one member, given the summed ``_moments`` by row and segment."""
        is_edited = total[0] > 0
        total = total * is_edited
        with_edits, without_edits = (total[3:5] - total[1:3].square() / self._members).sum(-1)  # of each row
        # An edit that multiplies the weights by 3 also triples the distance between the members.
        before, product, after = total[5:].sum((1, 2))
        is_rescaled = product.square() > before * after / 2
        without_edits = without_edits * torch.where(is_rescaled, after / before, 1.0).clamp(min=1.0)
        has_differing_edits = with_edits.sum() > MIN_SPREAD**2 * without_edits.sum()
        # A mask may have edited all rows, of which a reset has drawn only some.
        return has_differing_edits & is_edited & (with_edits > MIN_SPREAD * without_edits)[:, None]

    def _sum(self, values: torch.Tensor) -> torch.Tensor:
        self._manager.allreduce(values, reduce_op=ReduceOp.SUM).wait()
        return values
