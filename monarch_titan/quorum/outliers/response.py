"""What follows from a verdict. Like the verdict, it is the same in all members.

If the same batches give damage three times in a row, that is how the optimizer responds to them, and they are trained.
A window that has moved a weight by more than 10, or whose optimizer overflows, is never accepted.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from monarch_titan.quorum.outliers.rows import MemberRole, MemberRow
from monarch_titan.quorum.outliers.rule import OVERFLOW, USER_CHANGE, Excess, OutlierVerdict
from monarch_titan.quorum.outliers.suspects import SuspectShards

SHARED_STATS = {"largest_weight", "optimizer_norm"}
"""The statistics that are equal in all healthy replicas, if these average their gradients."""

TRIES = 3
"""Tries after which "damage" from the same batches, each time in a row, counts as normal for the user's optimizer."""


class OutlierResponse(NamedTuple):
    """The action on a verdict. An outlier's update is applied unless it is left out or the window is dropped."""

    left_out: Collection[int] = ()
    """The members that heal, after which the sum is repeated."""
    drops_window: bool = False


def skip_data(verdict: OutlierVerdict) -> OutlierResponse:
    """Return the response of ``"skip"``, which trains no outlier."""
    return OutlierResponse(drops_window=True) if verdict.is_spike else OutlierResponse(left_out=set(verdict.outliers))


def keep_data(
    verdict: OutlierVerdict,
    rows: Mapping[int, MemberRow],
    damage: Mapping[int, Excess],
    suspects: SuspectShards,
    *,
    shares_state: bool,
) -> OutlierResponse:
    """Return the response of ``"leave_out"``.

    It accepts a spike that all members see, or that a peer has reproduced on the same batches.

    Args:
        damage: outlier -> those of its statistics that training cannot produce.
        shares_state: whether the members' weights and optimizers must stay equal.
    """
    trained = {replica for replica, row in rows.items() if row.role is MemberRole.TRAINED}
    outliers = trained & verdict.outliers.keys()
    all_are_damaged = all(damage.get(replica) for replica in trained)

    def is_wrong(replica: int) -> bool:
        suspect = suspects.readers.get(rows[replica].window.shard)
        if not damage[replica]:
            return not (verdict.is_spike or suspect is not None or rows[replica].is_last)
        if shares_state and damage[replica].keys() & SHARED_STATS:
            return True
        if all_are_damaged:
            earlier_tries = suspects.undone
        else:
            earlier_tries = suspect.tries if suspect is not None and suspect.reader != replica else 0
        return earlier_tries + 1 < TRIES or _ruins_training(damage[replica])

    wrong = set(filter(is_wrong, outliers))
    if wrong and wrong == trained:
        return OutlierResponse(drops_window=True)
    # A member that has just healed shows the statistics of its source.
    accepted = {name for replica in outliers - wrong for name in verdict.outliers[replica]}
    healed_from_outlier = {replica for replica in damage.keys() - trained if damage[replica].keys() - accepted}
    return OutlierResponse(left_out=wrong | healed_from_outlier)


def _ruins_training(damage: Excess) -> bool:
    update, _ = damage.get("largest_update", (0.0, 0.0))
    optimizer_norm, _ = damage.get("optimizer_norm", (0.0, 0.0))
    return update > USER_CHANGE or optimizer_norm > OVERFLOW
