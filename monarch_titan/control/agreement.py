"""Whether replicas have the same state after each outer step, and which of them go on where they have not.

Where a survivor alone has got the result of a broken all-reduce, or a replica was cut off from the lighthouse and
trained on, two states of one outer step have come about by different outer steps: their lineages differ. Each is a good
one, so that either may go on, and that is decided at once, before a third replica can heal from both. Where hardware
computes what is wrong, the lineages are equal and the states are not: there only most replicas can tell who is right.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from monarch_titan.control.contracts import Failure
from monarch_titan.control.events import Event, OuterStepCommitted, ReplicasDiffer, ReplicaState
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.tasks import ConditionSignal

# Outer steps that are compared. A month of them would fill the memory.
KEPT = 2


class Agreement:
    """Has replicas heal whose state is not that of the others.

    Args:
        log: takes every event, in order.
        fail: ends the run, for this reason.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        changes: ConditionSignal,
        log: Callable[[Event], None],
        fail: Callable[[str], None],
    ) -> None:
        self._records, self._changes, self._log, self._fail = records, changes, log, fail
        self._lineages, self._states = Lineages(), States()

    def forget(self, replica: int) -> None:
        """A replica's attempt is over. Its last outer step may have committed nowhere else: peers take that anew."""
        self._lineages.forget(replica)
        self._states.forget(replica)

    def take(self, said: OuterStepCommitted | ReplicaState) -> None:
        """Compare what a rank says of its state with what the others have said."""
        voters = {record.replica_id for record in self._records if record.attempt.votes}
        if said.replica not in voters:
            return  # last words of an attempt that is over
        place = said.replica, said.rank, said.outer_step
        if isinstance(said, OuterStepCommitted):
            differ = self._lineages.take(*place, said.lineage, voters)
        else:
            differ = self._states.take(*place, f"{said.global_parameters} {said.outer_optimizer}", voters)
        if differ is not None:
            self._stop(differ)

    def _stop(self, differ: ReplicasDiffer) -> None:
        self._log(differ)
        after = f"after outer step {differ.outer_step}"
        if not differ.right:
            self._fail(f"replicas {differ.wrong[0]} and {differ.wrong[-1]} differ {after}, on rank {differ.rank}")
            return
        others = f"replica{'s' if len(differ.right) > 1 else ''} {', '.join(map(str, differ.right))}"
        for wrong in differ.wrong:
            cause = f"its state {after} is not that of {others}"
            self._records[wrong].attempt.forced_failure = Failure(cause=cause, rank=differ.rank)
        self._changes.notify()


class Lineages:
    """By which outer steps states came about. All ranks of all replicas must say the same of an outer step."""

    def __init__(self) -> None:
        # Outer step -> lineage -> (replica, rank), the lineage that was said last at the end.
        self._said: dict[int, dict[str, set[tuple[int, int]]]] = {}

    def forget(self, replica: int) -> None:
        """Nothing that this replica has said counts any more."""
        self._said = {
            outer_step: {
                lineage: left
                for lineage, who in groups.items()
                if (left := {each for each in who if each[0] != replica})
            }
            for outer_step, groups in self._said.items()
        }

    def take(
        self, replica: int, rank: int, outer_step: int, lineage: str, voters: Collection[int]
    ) -> ReplicasDiffer | None:
        """Note a rank's word; who goes on if others have said something else.

        These are the most, and where several are as many those who spoke last: they have taken the outer step without
        the others. Who has healed from one on one rank and from another on the next goes on in no case.
        """
        groups = self._said.setdefault(outer_step, {})
        self._said = {key: value for key, value in self._said.items() if key > outer_step - KEPT}
        groups[lineage] = groups.pop(lineage, set()) | {(replica, rank)}  # at the end
        if len(groups) == 1:
            return None
        replicas = [{each for each, _ in who if each in voters} for who in groups.values()]
        mixed = {each for each in voters if sum(each in group for group in replicas) > 1}
        right = max((group - mixed for group in reversed(replicas)), key=len)
        wrong = set().union(*replicas) - right
        if not wrong:
            return None
        return ReplicasDiffer(outer_step=outer_step, rank=rank, right=sorted(right), wrong=sorted(wrong))


class States:
    """Hashes of states, rank by rank."""

    def __init__(self) -> None:
        # (outer step, rank) -> replica -> what it said.
        self._said: dict[tuple[int, int], dict[int, str]] = {}

    def forget(self, replica: int) -> None:
        """Nothing that this replica has said counts any more."""
        for said in self._said.values():
            said.pop(replica, None)

    def take(
        self, replica: int, rank: int, outer_step: int, state: str, voters: Collection[int]
    ) -> ReplicasDiffer | None:
        """Note a rank's state; a difference as soon as most agree, or as all have spoken and no most do."""
        said = self._said.setdefault((outer_step, rank), {})
        said[replica] = state
        self._said = {key: value for key, value in self._said.items() if key[0] > outer_step - KEPT}
        groups: dict[str, list[int]] = {}
        for each in sorted(said.keys() & set(voters)):
            groups.setdefault(said[each], []).append(each)
        if len(groups) == 1:
            return None
        right = max(groups.values(), key=len)
        if 2 * len(right) <= len(voters):
            if sum(map(len, groups.values())) < len(voters):
                return None
            right = []
        wrong = sorted(each for group in groups.values() if group is not right for each in group)
        return ReplicasDiffer(outer_step=outer_step, rank=rank, right=right, wrong=wrong)
