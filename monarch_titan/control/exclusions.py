"""Excludes the hosts that a decision suspects, and readmits them if the failure turns out to have another cause."""

from __future__ import annotations

import itertools
from collections import defaultdict
from dataclasses import dataclass

from monarch_titan.control.causes import Kind
from monarch_titan.control.contracts import Allocation
from monarch_titan.control.decision import Blame, Decision, Incident

IN_A_ROW = "a replica failed there again and again"
MOST_OFTEN = "it has failed far more often than other hosts, on different batches"


@dataclass(slots=True)
class _Suspicion:
    """A failure for which some of its hosts may be excluded."""

    failure: Incident
    hosts: Allocation
    is_doubtful: bool
    """Whether an outage has helped to bring it about, or the owner's failures have gone on without these hosts."""


class Exclusions:
    """The suspects of one start. They stay excluded while their owner fails, so that it tries other hosts."""

    def __init__(self) -> None:
        self._open: defaultdict[str, list[_Suspicion]] = defaultdict(list)
        """Owner -> those since its last progress."""
        self._in_outage: set[str] = set()
        """Owners whose consecutive failures include those of an outage."""
        self._settled: list[_Suspicion] = []

    def carry_out(self, failure: Incident, decision: Decision, hosts: Allocation) -> None:
        """Count a failure against its host, and exclude the suspects of its decision."""
        for each in self._open[failure.owner]:
            each.is_doubtful |= each.hosts is not hosts
        is_gpu_fault = failure.kind is Kind.GPU_FAULT
        is_outage = decision.blame is Blame.OUTAGE and not is_gpu_fault
        if is_outage:
            self._in_outage.add(failure.owner)
        elif failure.rank is not None:
            hosts.note_failure(failure.suspects, is_gpu_fault=is_gpu_fault)
        if decision.suspects:
            is_proven = decision.blame is Blame.HOST
            hosts.suspect(decision.suspects, MOST_OFTEN if is_proven else IN_A_ROW, longer_each_time=is_proven)
        if decision.suspects or is_gpu_fault:
            self._open[failure.owner].append(_Suspicion(failure, hosts, is_doubtful=failure.owner in self._in_outage))

    def settle(self, owner: str) -> None:
        """Readmit the doubtful suspects of an owner whose consecutive failures have ended."""
        self._in_outage.discard(owner)
        for each in self._open.pop(owner, ()):
            if each.is_doubtful and each.failure.kind is not Kind.GPU_FAULT:
                each.hosts.readmit()
            else:
                self._settled.append(each)

    def readmit_for(self, failure: Incident) -> None:
        """Readmit the suspects of a failure that the code or the data has caused, and of its earlier appearances."""
        for each in itertools.chain(*self._open.values()):
            each.hosts.readmit()
        for each in self._settled:
            earlier = each.failure
            at_step = earlier.step is not None and earlier.step == failure.step and not earlier.step_passed
            if at_step or earlier.has_batch_of(failure):
                each.hosts.readmit()
