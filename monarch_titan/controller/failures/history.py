"""Gathers the facts about each failure, asks ``blame.py``, and excludes or readmits the hosts that it names."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from monarch_titan.control.contracts import HostAllocation, ReplicaFailure
from monarch_titan.control.data_positions import AWAY_OUTER_STEPS, AWAY_STEPS
from monarch_titan.control.events import Event, RepeatEnded
from monarch_titan.control.failure_causes import FailureKind
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from monarch_titan.controller.end_barrier import EndBarrier
from monarch_titan.controller.failures.blame import FailureContext, FailureDecision, decide
from monarch_titan.controller.failures.incidents import FailureBlame, FailureIncident, RepeatedFailure, host_sets
from monarch_titan.controller.full_restart import FullRestart
from monarch_titan.controller.replica_record import ReplicaRecord
from monarch_titan.controller.wait_limits import WaitLimits
from monarch_titan.errors import one_line

KEPT_FAILURES = 4096
"""Enough for six hours in which several replicas fail once a minute. Each decision reads all of them."""


class _Wait(NamedTuple):
    """A replica's wait for a peer to try the batch of its failure."""

    failure: FailureIncident
    last_step: int
    last_outer_step: int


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


class FailureHistory:
    """The failures of one start of a run.

    Args:
        load_step: the step that the start has resumed from, or 0.
        saves: whether the run writes checkpoints.
        trained_seconds: the time for which earlier starts have trained.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        policy: RecoveryPolicy,
        patience: WaitLimits,
        barrier: EndBarrier,
        restart: FullRestart,
        log: Callable[[Event], None],
        *,
        is_cluster: bool,
        load_step: int,
        saves: bool,
        trained_seconds: float,
    ) -> None:
        self._records = records
        self._policy = policy
        self._patience = patience
        self._barrier = barrier
        self._is_cluster = is_cluster
        self._restart = restart
        self._load_step = load_step
        self._saves = saves
        self._log = log
        self._trained_seconds = trained_seconds
        self._trains_since = math.inf
        self._has_own_limit = policy.max_failures != RecoveryPolicy().max_failures
        self._all: list[FailureIncident] = []
        self._open: deque[FailureIncident] = deque(maxlen=KEPT_FAILURES)
        """Those whose step or batches no replica has got past yet."""
        self._repeats: dict[str, RepeatedFailure] = {}
        """Those among them that have repeated, by their place."""
        self._reached = 0
        """The highest step that a replica has begun."""
        self._of_spares: defaultdict[str, list[bool]] = defaultdict(list)
        """Spare -> whether each of its consecutive failures counts."""
        self._waits: dict[str, _Wait] = {}
        self._exclusions = HostExclusions()

    # Progress --------------------------------------------------------------------------------------------------------

    @property
    def saved(self) -> int:
        """The step of the newest checkpoint."""
        return self._restart.saved or self._load_step

    def note_trained(self, shard: int, batches: int, step: int = 0) -> None:
        """Note that a replica has trained the first ``batches`` of a shard, and that it begins a step."""
        if step > self._reached > 0:  # the first step may have compiled for minutes
            self._trains_since = min(self._trains_since, asyncio.get_running_loop().time())
        self._reached = max(self._reached, step)
        for each in self._open:
            each.batch_passed |= not each.batches or (each.shard == shard and each.batches.start < batches)
        self.note_passed(step - 1)

    def note_passed(self, step: float, outcome: str = "trained") -> None:
        """Note that the failures up to a step say nothing about the code any more."""
        for each in self._open:
            each.step_passed |= each.step is not None and each.step <= step
        still_open = [each for each in self._open if not (each.step_passed and each.batch_passed)]
        self._open = deque(still_open, maxlen=KEPT_FAILURES)
        for place, repeat in list(self._repeats.items()):
            last = repeat.failures[-1]
            if last.batch_passed if repeat.blame is FailureBlame.DATA else last.step_passed:
                del self._repeats[place]
                self._log(RepeatEnded(place=place, outcome=outcome))

    def settle(self, owner: str) -> None:
        """Note that a replica has made progress, or that a spare is ready."""
        self._of_spares.pop(owner, None)
        self._exclusions.settle(owner)

    def report_blocked_shards(self) -> None:
        """Warn, at the last step, of each batch that has failed more than once and was never trained."""
        untrained = [each for each in self._open if each.batches and not each.batch_passed]
        for place, count in Counter(each.place(FailureBlame.DATA) for each in untrained).items():
            if count > 1:
                self._exclusions.readmit_open()
                self._log(RepeatEnded(place=place, outcome="untrained"))

    def wait_is_over(self, record: ReplicaRecord) -> bool:
        """Return False while a replica carries out ``FailureDecision.awaits_peer``, and its peers can do without it."""
        if (wait := self._waits.get(record.name)) is None:
            return True
        has_trained = self._patience.furthest + self._repeated_steps > wait.last_step
        is_late = has_trained and self._outer_step > wait.last_outer_step
        is_needed = record.has_state or self._patience.lacks_replicas() or any(each.held for each in self._records)
        if wait.failure.batch_passed or is_late or is_needed:
            del self._waits[record.name]
        return record.name not in self._waits

    @property
    def _repeated_steps(self) -> int:
        return max(each.repeated_steps for each in self._records)

    @property
    def _outer_step(self) -> int:
        return max(each.outer_step for each in self._records)

    # Decisions -------------------------------------------------------------------------------------------------------

    def of_replica(
        self, record: ReplicaRecord, failure: ReplicaFailure, *, run_fails: bool
    ) -> tuple[FailureIncident, FailureDecision]:
        """Decide about the failure of an attempt that has not ended yet. ``run_fails``: the run is already failing."""
        advice = None
        if record.wanted and not (failure.hopeless or run_fails):
            advice, cause = self._advice(record.failures + 1, failure.cause)
            failure = replace(failure, cause=cause)
        incident = self._incident_of(record, failure)
        peers = [each for each in self._records if each is not record and each.has_state]
        has_newer_copy = record.copies.location is not None and record.copies.step > self.saved
        may_save = self._saves and record.wanted and record.hosts is not None and not record.attempt.saves_only
        situation = replace(
            self._situation(advice, record.failures, record.failures - record.excused, peers),
            has_hosts=record.hosts is not None,
            has_last_copy=has_newer_copy and may_save and incident.fault is None and not peers,
            peers_may_load=bool(self._load_step) and record.queued and not self._patience.lacks_hosts(),
            is_failing=run_fails,
            has_advanced=record.failures > 0 and incident.progress > record.run_step_at_failure,
        )
        return incident, self._decide(incident, situation, record.hosts)

    def of_spare(self, owner: str, failure: ReplicaFailure, hosts: HostAllocation | None) -> FailureDecision:
        """Decide about the failure of a spare."""
        earlier = self._of_spares[owner]
        advice = None if failure.hopeless else RecoveryPolicy.next(self._policy, len(earlier) + 1)
        if hosts is None:
            incident = self._incident(owner, replace(failure, kind=FailureKind.NO_HOSTS), ())
        else:
            incident = self._incident(owner, failure, hosts.names)
        situation = replace(
            self._situation(advice, len(earlier), sum(earlier), [each for each in self._records if each.has_state]),
            has_hosts=hosts is not None,
            has_advanced=failure.kind is not FailureKind.OUTAGE,  # replicas need less storage to train than to start
        )
        decision = self._decide(incident, situation, hosts)
        earlier.append(decision.counts)
        return decision

    def in_a_row(self, spare: str) -> int:
        """Return the consecutive failures of a spare. Those of a replica are in its record."""
        return len(self._of_spares[spare])

    def _decide(
        self, incident: FailureIncident, situation: FailureContext, hosts: HostAllocation | None
    ) -> FailureDecision:
        decision = decide(incident, self._all, situation)
        incident.counted = decision.counts
        incident.moved = decision.action is Action.REALLOCATE
        incident.awaited_peer = decision.awaits_peer
        incident.has_blamed_host = decision.blame is FailureBlame.HOST
        self._all.append(incident)
        if len(self._all) > KEPT_FAILURES:  # the first failures of a standstill have started its clocks
            del self._all[0 if self._all[0].progress < incident.progress else KEPT_FAILURES // 2]
        if incident.step is not None:
            self._open.append(incident)
        if decision.repeat is not None:
            self._repeats[decision.repeat.place] = decision.repeat
        if decision.blame is FailureBlame.OUTAGE:
            self.note_passed(math.inf, "outage")
        if decision.awaits_peer:  # some dataloaders cannot be taken over, so it waits at most twice as long
            last_step = incident.progress + self._repeated_steps + 2 * AWAY_STEPS
            self._waits[incident.owner] = _Wait(incident, last_step, self._outer_step + 2 * AWAY_OUTER_STEPS)
        if hosts is not None:
            self._exclusions.carry_out(incident, decision, hosts)
        if decision.blame.ends_run:
            self._exclusions.readmit_open()
        elif decision.action is Action.GIVE_UP:  # it will never make the progress that readmits its suspects
            self._exclusions.settle(incident.owner)
        return decision

    def _advice(self, failures: int, cause: str) -> tuple[Action, str]:
        """Return the policy's action, and the cause to log."""
        policy = self._policy
        try:
            action = policy.next(failures, cause)
        except Exception as error:  # noqa: BLE001 (a user's policy must not end the run)
            problem = f"{type(policy).__name__}.next raised {one_line(error)}"
            return RecoveryPolicy.next(policy, failures), f"{cause} ({problem})"
        self._has_own_limit |= failures >= policy.max_failures and action is not Action.GIVE_UP
        return action, cause

    def _situation(
        self, advice: Action | None, earlier: int, counted: int, peers: list[ReplicaRecord]
    ) -> FailureContext:
        """Return the situation of a failure that follows ``earlier`` ones in a row, of which ``counted`` count."""
        return FailureContext(
            policy=self._policy,
            advice=advice,
            has_own_limit=self._has_own_limit,
            failures=earlier + 1,
            counted=counted if earlier else 0,
            is_cluster=self._is_cluster,
            num_replicas=sum(each.hosts is not None for each in self._records),
            is_single=self._restart.single,
            resumes=bool(self._load_step),
            has_trained=self._patience.has_trained,
            is_stopping=self._barrier.ends_early,
            is_ending=self._barrier.ends_early or any(each.held for each in peers),
            peers_with_state=frozenset(each.name for each in peers),
            has_healthy_peer=any(not each.failures for each in peers),
        )

    def _incident_of(self, record: ReplicaRecord, failure: ReplicaFailure) -> FailureIncident:
        attempt = record.attempt
        fault = (attempt.forced_failure or failure).state_fault
        waits_for_hosts = bool(attempt.asking) and self._patience.lacks_hosts()
        kind = failure.kind
        if fault is not None or failure.hopeless:
            kind = FailureKind.MISTAKE
        elif (record.hosts is None or waits_for_hosts) and not kind.always_counts:
            kind = FailureKind.NO_HOSTS
        names = attempt.hosts if record.hosts is None else record.hosts.names
        incident = self._incident(record.name, replace(failure, kind=kind), names)
        incident = replace(incident, fault=fault, had_begun=attempt.has_begun)
        in_first_exchange = attempt.in_exchange and not attempt.has_committed
        if (at := attempt.at) is None or in_first_exchange or waits_for_hosts:
            has_new_bug = kind.always_counts and not self._patience.has_trained  # as after a change of the code
            return replace(incident, age=0.0) if has_new_bug else incident
        trained = max(0, at.step - attempt.first_step)
        # After a return, the step that keeps failing may lie before one that the run has already begun.
        is_failing = any(each.step == at.step and each.trained and not each.step_passed for each in self._open)
        had_worked = incident.had_worked and not trained and at.step < self._reached and not is_failing
        incident = replace(incident, step=at.step, shard=at.shard, batches=at.batches, began=attempt.at_time)
        return replace(incident, trained=trained, had_worked=had_worked)

    def _incident(self, owner: str, failure: ReplicaFailure, names: Sequence[str]) -> FailureIncident:
        """Return the incident of a failure during a start."""
        now = asyncio.get_running_loop().time()
        hosts = tuple(names) if self._is_cluster else (owner,)
        suspects = hosts
        if failure.rank is not None and hosts:
            suspects = (hosts[failure.rank * len(hosts) // self._records[0].ranks],)
        return FailureIncident(
            owner=owner,
            cause=failure.cause,
            kind=failure.kind,
            time=now,
            age=self._trained_seconds + max(0.0, now - self._trains_since),
            hosts=hosts,
            rank=failure.rank,
            suspects=frozenset(suspects),
            had_worked=not failure.kind.always_counts and failure.kind is not FailureKind.NO_HOSTS,
            progress=self._patience.furthest,
            returns=self._restart.return_count,
        )
