"""Excludes the hosts that a decision suspects, and readmits them if the failure turns out to have another cause."""

from __future__ import annotations

import itertools
from collections import defaultdict
from dataclasses import dataclass

from monarch_titan.control.causes import FailureKind
from monarch_titan.control.contracts import HostAllocation
from monarch_titan.controller.failures.decision import FailureDecision
from monarch_titan.controller.failures.incidents import FailureBlame, FailureIncident, host_sets

IN_A_ROW = "a replica failed there again and again"
MOST_OFTEN = "it has failed far more often than other hosts, on different batches"


@dataclass(slots=True)
class _Suspicion:
    """A failure for which some of its hosts may be excluded."""

    hosts: HostAllocation
    is_gpu_fault: bool
    is_doubtful: bool
    """Whether a passing fault may explain it, or the failures have also hit other hosts."""


class HostExclusions:
    """The suspects of one start. They stay excluded while their owner fails, so that it tries other hosts."""

    def __init__(self) -> None:
        self._open: defaultdict[str, list[_Suspicion]] = defaultdict(list)
        """Owner -> those since its last progress."""
        self._suspected: set[str] = set()

    def carry_out(self, failure: FailureIncident, decision: FailureDecision, hosts: HostAllocation) -> None:
        """Count a failure against its host, and exclude the suspects of its decision."""
        is_gpu_fault = failure.kind is FailureKind.GPU_FAULT
        if failure.rank is not None and (is_gpu_fault or decision.blame is not FailureBlame.OUTAGE):
            hosts.note_failure(failure.suspects, is_gpu_fault=is_gpu_fault)
        if decision.suspects:
            is_proven = decision.blame is FailureBlame.HOST
            hosts.suspect(decision.suspects, MOST_OFTEN if is_proven else IN_A_ROW, longer_each_time=is_proven)
        if decision.suspects or is_gpu_fault:
            # A file that returns just as the replica moves looks like a bad host. That is unlikely to happen twice.
            is_doubtful = decision.may_be_chance and self._suspected.isdisjoint(decision.suspects)
            self._open[failure.owner].append(_Suspicion(hosts, is_gpu_fault, is_doubtful))
            self._suspected |= decision.suspects
        alike = [] if decision.repeat is None else decision.repeat.failures
        is_widespread = host_sets(alike) > 1
        for owner in {each.owner for each in (*alike, failure)}:
            for each in self._open[owner]:
                each.is_doubtful |= is_widespread or each.hosts is not hosts

    def settle(self, owner: str) -> None:
        """Readmit the doubtful suspects of an owner whose consecutive failures have ended."""
        for each in self._open.pop(owner, ()):
            if each.is_doubtful and not each.is_gpu_fault:
                each.hosts.readmit()

    def readmit_open(self) -> None:
        """Readmit the suspects of the owners that still fail, because the code or the data may be the cause."""
        for each in itertools.chain(*self._open.values()):
            each.hosts.readmit()
