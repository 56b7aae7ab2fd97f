"""Compares the replicas' states after each outer step, and decides which replicas continue if they differ.

If only one survivor received the result of a broken all-reduce, or a replica kept training while cut off from the
lighthouse, two states of the same outer step have different histories: their lineages differ. Both states are valid, so
either may continue. The choice is made at once, before a third replica can heal from both. If hardware miscomputes, the
lineages are equal but the states are not, and only a majority can identify the correct state. The members of
each exchange compare their fingerprints for that, and report a difference before they commit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from monarch_titan.control.contracts import ReplicaFailure
from monarch_titan.control.events import Event, ReplicasDiffer
from monarch_titan.control.fingerprint import difference, right_members
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.control.trainer_reports import MembersDiffer, OuterStepCommitted, StateAdopted
from monarch_titan.controller.replica_record import ReplicaRecord

# Number of recent outer steps kept for comparison. A month of them would exhaust the memory.
KEPT_OUTER_STEPS = 2


class StateAgreement:
    """Forces replicas to heal if their state differs from their peers'.

    Args:
        log: receives every event, in order.
        fail: fails the run with the given reason.
    """

    def __init__(
        self, records: Sequence[ReplicaRecord], log: Callable[[Event], None], fail: Callable[[str], None]
    ) -> None:
        self._records = records
        self._log = log
        self._fail = fail
        self._lineages = OuterStepLineages(self._voters)
        self._commits: dict[tuple[int, str], int] = {}
        """Outer step and lineage -> the replica that reported this commit first."""
        self._failed = False

    def forget(self, replica: int) -> None:
        """Drop the reports of an ended attempt. If no peer committed its last outer step, the peers repeat it."""
        self._lineages.forget(replica)
        self._commits = {commit: first for commit, first in self._commits.items() if first != replica}

    def note_commit(self, report: OuterStepCommitted) -> bool:
        """Record a commit, which all ranks of its members report. Returns whether this report is the first."""
        if (report.outer_step, report.lineage) in self._commits:
            return False
        too_old = report.outer_step - KEPT_OUTER_STEPS
        self._commits = {commit: first for commit, first in self._commits.items() if commit[0] > too_old}
        self._commits[report.outer_step, report.lineage] = report.replica
        return True

    def take(self, report: OuterStepCommitted | StateAdopted) -> None:
        """Compare the lineage that a rank reports with the other ranks' reports."""
        if not self._records[report.replica].attempt.votes:
            return  # a late report from an ended attempt
        differ = self._lineages.take(report.replica, report.rank, report.outer_step, report.lineage)
        if differ is not None:
            self._stop(differ)

    def _voters(self) -> set[int]:
        return {record.replica_id for record in self._records if record.attempt.votes}

    def judge(self, report: MembersDiffer) -> None:
        """Decide which members of an exchange have the right state, and stop the others.

        Every member sends this report, and the members repeat the exchange until one of them has left.
        """
        attempts = [(self._records[replica].attempt, each.attempt) for replica, each in report.members.items()]
        if self._failed or any(now.number != number or now.forced_failure is not None for now, number in attempts):
            return
        right = right_members(report.members)
        what = difference(report.members)
        wrong = sorted(report.members.keys() - right)
        self._stop(ReplicasDiffer(outer_step=report.outer_step, rank=report.rank, right=right, wrong=wrong, what=what))

    def _stop(self, differ: ReplicasDiffer) -> None:
        self._log(differ)
        after = f"after outer step {differ.outer_step}"
        if not differ.right:
            self._failed = True
            self._fail(f"replicas {differ.wrong[0]} and {differ.wrong[-1]} differ {after}, on rank {differ.rank}")
            return
        others = f"replica{'s' if len(differ.right) > 1 else ''} {', '.join(map(str, differ.right))}"
        for wrong in differ.wrong:
            cause = f"its state {after} differs from that of {others}"
            self._records[wrong].force_failure(
                ReplicaFailure(cause=cause, rank=differ.rank, state_fault=StateFault.DIFFERS)
            )
            self.forget(wrong)  # or each further report would count the votes again


class OuterStepLineages:
    """Histories of outer steps. All ranks of all replicas must report the same lineage for an outer step."""

    def __init__(self, voters: Callable[[], set[int]]) -> None:
        self._voters = voters
        # Outer step -> lineage -> replicas. The most recently reported lineage comes last.
        self._reports: dict[int, dict[str, set[int]]] = {}

    def forget(self, replica: int) -> None:
        """Drop all reports of a replica."""
        for groups in self._reports.values():
            for lineage, group in list(groups.items()):
                group.discard(replica)
                if not group:
                    del groups[lineage]

    def take(self, replica: int, rank: int, outer_step: int, lineage: str) -> ReplicasDiffer | None:
        """Record a rank's lineage. If lineages differ, return which replicas continue.

        The largest group wins. In a tie the group that reported last wins, because it took the outer step without the
        others. A replica whose ranks healed from different lineages never continues.
        """
        groups = self._reports.setdefault(outer_step, {})
        self._reports = {key: value for key, value in self._reports.items() if key > outer_step - KEPT_OUTER_STEPS}
        groups[lineage] = groups.pop(lineage, set())  # moves it to the end
        groups[lineage].add(replica)
        if len(groups) == 1:
            return None
        voters = self._voters()
        replicas = [group & voters for group in groups.values()]
        mixed = {each for each in voters if sum(each in group for group in replicas) > 1}
        right = max((group - mixed for group in reversed(replicas)), key=len)
        wrong = set().union(*replicas) - right
        if not wrong:
            return None
        return ReplicasDiffer(
            outer_step=outer_step, rank=rank, right=sorted(right), wrong=sorted(wrong), what="history"
        )
