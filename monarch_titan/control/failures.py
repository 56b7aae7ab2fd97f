"""Gathers the facts about each failure, asks ``control.decision``, and excludes or readmits the hosts that it names."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from monarch_titan.control.causes import Kind
from monarch_titan.control.contracts import Allocation, Failure
from monarch_titan.control.data_positions import AWAY_OUTER_STEPS, AWAY_STEPS
from monarch_titan.control.decision import Decision, Incident, Situation, decide
from monarch_titan.control.end_of_run import EndBarrier
from monarch_titan.control.exclusions import Exclusions
from monarch_titan.control.patience import Patience
from monarch_titan.control.recovery import Action, RecoveryPolicy
from monarch_titan.control.replica_record import ReplicaRecord
from monarch_titan.control.restart import Restart
from monarch_titan.errors import one_line

KEPT_FAILURES = 4096
"""Enough for six hours in which several replicas fail once a minute. Each decision reads all of them."""


class _Wait(NamedTuple):
    """A replica's wait for a peer to try the batch of its failure."""

    failure: Incident
    last_step: int
    last_outer_step: int


class Failures:
    """The failures of one start of a run.

    Args:
        load_step: the step that the start has resumed from, or 0.
        saves: whether the run writes checkpoints.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        policy: RecoveryPolicy,
        patience: Patience,
        barrier: EndBarrier,
        restart: Restart,
        *,
        is_cluster: bool,
        load_step: int,
        saves: bool,
    ) -> None:
        self._records = records
        self._policy = policy
        self._patience = patience
        self._barrier = barrier
        self._is_cluster = is_cluster
        self._restart = restart
        self._load_step = load_step
        self._saves = saves
        self._all: deque[Incident] = deque(maxlen=KEPT_FAILURES)
        self._open: deque[Incident] = deque(maxlen=KEPT_FAILURES)
        """Those whose step or batches no replica has got past yet."""
        self._reached = 0
        """The highest step that a replica has begun."""
        self._of_spares: defaultdict[str, list[bool]] = defaultdict(list)
        """Spare -> whether each of its consecutive failures counts."""
        self._has_verdict = False
        self._waits: dict[str, _Wait] = {}
        self._exclusions = Exclusions()

    # Progress --------------------------------------------------------------------------------------------------------

    @property
    def saved(self) -> int:
        """The step of the newest checkpoint."""
        return self._restart.saved or self._load_step

    def note_trained(self, shard: int, batches: int, step: int = 0) -> None:
        """Note that a replica has trained the first ``batches`` of a shard, and that it begins a step."""
        self._reached = max(self._reached, step)
        for each in self._open:
            each.step_passed |= each.step is not None and each.step < step
            each.batch_passed |= not each.batches or (each.shard == shard and each.batches.start < batches)
        if any(each.step_passed and each.batch_passed for each in self._open):
            still_open = [each for each in self._open if not (each.step_passed and each.batch_passed)]
            self._open = deque(still_open, maxlen=KEPT_FAILURES)

    def note_saved(self, step: int) -> None:
        """Note that a replica has saved a step, and so has got past it. No later step shows that for the last one."""
        for each in self._open:
            each.step_passed |= each.step is not None and each.step <= step

    def settle(self, owner: str) -> None:
        """Note that a replica has made progress, or that a spare is ready."""
        self._of_spares.pop(owner, None)
        self._exclusions.settle(owner)

    def blocked(self) -> Incident | None:
        """Return the last failure at a batch that has failed more than once, and was never trained."""
        untrained = [each for each in self._open if each.batches and not each.batch_passed]
        return next((each for each in reversed(untrained) if sum(map(each.has_batch_of, untrained)) > 1), None)

    def readmit_hosts_of(self, failure: Incident) -> None:
        """Readmit the hosts that were suspected of a failure which the code or the data has caused."""
        self._exclusions.readmit_for(failure)

    def wait_is_over(self, record: ReplicaRecord) -> bool:
        """Return False while a replica carries out ``Decision.awaits_peer``, and its peers can do without it."""
        if (wait := self._waits.get(record.name)) is None:
            return True
        is_late = self._patience.furthest > wait.last_step and self._outer_step > wait.last_outer_step
        is_needed = record.has_state or self._patience.lacks_replicas() or any(each.held for each in self._records)
        if wait.failure.batch_passed or is_late or is_needed:
            del self._waits[record.name]
        return record.name not in self._waits

    @property
    def _outer_step(self) -> int:
        return max(each.outer_step for each in self._records)

    # Decisions -------------------------------------------------------------------------------------------------------

    def of_replica(self, record: ReplicaRecord, failure: Failure, *, run_fails: bool) -> tuple[Incident, Decision]:
        """Decide about the failure of an attempt that has not ended yet. ``run_fails``: the run is already failing."""
        peers = [each for each in self._records if each is not record and each.has_state]
        may_restart = record.wanted and not (failure.hopeless or run_fails)
        advice = Action.GIVE_UP
        if may_restart:
            advice, cause = self._advice(record.failures + 1, failure.cause)
            failure = replace(failure, cause=cause)
        incident = self._incident_of(record, failure)
        has_newer_copy = record.copies.location is not None and record.copies.step > self.saved
        situation = replace(
            self._situation(advice, record.failures + 1, record.failures - record.excused),
            may_restart=may_restart,
            has_hosts=record.hosts is not None,
            has_copy=self._saves and has_newer_copy and record.wanted and not record.attempt.saves_only,
            has_verdict=self._has_verdict,
            peers_may_load=bool(self._load_step) and record.queued and not self._patience.lacks_hosts(),
            peers_with_state=frozenset(each.name for each in peers),
            has_healthy_peer=any(not each.failures for each in peers),
            has_advanced=record.failures > 0 and self._patience.furthest > record.run_step_at_failure,
        )
        return incident, self._decide(incident, situation, record.hosts)

    def of_spare(self, owner: str, failure: Failure, hosts: Allocation | None) -> Decision:
        """Decide about the failure of a spare."""
        earlier = self._of_spares[owner]
        failures = len(earlier) + 1
        kind = Kind.NO_HOSTS if hosts is None else failure.kind
        incident = replace(self._incident(owner, failure, () if hosts is None else hosts.names), kind=kind)
        has_healthy_replica = any(each.has_state and not each.failures for each in self._records)
        situation = replace(
            self._situation(RecoveryPolicy.next(self._policy, failures), failures, sum(earlier)),
            is_spare=True,
            may_restart=not failure.hopeless,
            has_hosts=hosts is not None,
            has_healthy_peer=has_healthy_replica,
            has_advanced=failure.kind is not Kind.OUTAGE,  # replicas need less storage to train than to start
        )
        decision = self._decide(incident, situation, hosts)
        earlier.append(decision.counts)
        return decision

    def in_a_row(self, spare: str) -> int:
        """Return the consecutive failures of a spare. Those of a replica are in its record."""
        return len(self._of_spares[spare])

    def _decide(self, incident: Incident, situation: Situation, hosts: Allocation | None) -> Decision:
        decision = decide(incident, list(self._all), situation)
        incident = replace(incident, counted=decision.counts)
        self._all.append(incident)
        if incident.step is not None:
            self._open.append(incident)
        if decision.awaits_peer:  # some dataloaders cannot be taken over, so it waits at most twice as long
            last_step = incident.progress + 2 * AWAY_STEPS
            self._waits[incident.owner] = _Wait(incident, last_step, self._outer_step + 2 * AWAY_OUTER_STEPS)
        if hosts is not None:
            self._exclusions.carry_out(incident, decision, hosts)
        if decision.blame.ends_run:
            self._has_verdict = True
            self.readmit_hosts_of(incident)
        return decision

    def _advice(self, failures: int, cause: str) -> tuple[Action, str]:
        """Return the policy's action, and the cause to log."""
        policy = self._policy
        try:
            return policy.next(failures, cause), cause
        except Exception as error:  # noqa: BLE001 (a user's policy must not end the run)
            problem = f"{type(policy).__name__}.next raised {one_line(error)}"
            return RecoveryPolicy.next(policy, failures), f"{cause} ({problem})"

    def _situation(self, advice: Action, failures: int, counted: int) -> Situation:
        return Situation(
            policy=self._policy,
            advice=advice,
            failures=failures,
            counted=counted if failures > 1 else 0,
            is_cluster=self._is_cluster,
            is_single=self._restart.single,
            resumes=bool(self._load_step),
            saved=self.saved,
            has_trained=self._patience.has_trained,
            is_stopping=self._barrier.ends_early,
            is_finishing=any(each.held for each in self._records),
        )

    def _incident_of(self, record: ReplicaRecord, failure: Failure) -> Incident:
        attempt = record.attempt
        fault = (attempt.forced_failure or failure).state_fault
        waits_for_hosts = bool(attempt.asking) and self._patience.lacks_hosts()
        kind = failure.kind
        if fault is not None or failure.hopeless:
            kind = Kind.MISTAKE
        elif (record.hosts is None or waits_for_hosts) and not kind.always_counts:
            kind = Kind.NO_HOSTS
        incident = self._incident(record.name, failure, attempt.hosts if record.hosts is None else record.hosts.names)
        incident = replace(incident, kind=kind, fault=fault, had_begun=attempt.has_begun)
        in_first_exchange = attempt.in_exchange and not attempt.has_committed
        if (at := attempt.at) is None or in_first_exchange or waits_for_hosts:
            return incident
        trained = max(0, at.step - attempt.first_step)
        had_worked = not trained and at.step < self._reached
        incident = replace(incident, step=at.step, shard=at.shard, batches=at.batches)
        return replace(incident, trained=trained, had_worked=had_worked)

    def _incident(self, owner: str, failure: Failure, names: Sequence[str]) -> Incident:
        """Return the incident of a failure during a start."""
        hosts = tuple(names) if self._is_cluster else (owner,)
        suspects = hosts
        if failure.rank is not None and hosts:
            suspects = (hosts[failure.rank * len(hosts) // self._records[0].ranks],)
        return Incident(
            owner=owner,
            cause=failure.cause,
            kind=failure.kind,
            time=asyncio.get_running_loop().time(),
            hosts=hosts,
            rank=failure.rank,
            suspects=frozenset(suspects),
            had_worked=True,
            progress=self._patience.furthest,
            returns=self._restart.return_count,
        )
