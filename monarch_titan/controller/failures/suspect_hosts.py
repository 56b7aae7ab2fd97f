"""Finds hosts with silent data corruption: their replica was an outlier on batches that proved to be healthy."""

from __future__ import annotations

from collections.abc import Sequence

from monarch_titan.control.contracts import HostAllocation, ReplicaFailure
from monarch_titan.control.events import BatchesCleared, OutlierFound
from monarch_titan.control.in_memory_checkpoint_rules import StateFault
from monarch_titan.controller.replica_record import ReplicaRecord


class SuspectHosts:
    """Moves a replica to other hosts at their second strike."""

    def __init__(self, records: Sequence[ReplicaRecord]) -> None:
        self._records = records
        self._outliers: dict[int, tuple[ReplicaRecord, HostAllocation]] = {}
        """Shard -> the replica that was last an outlier on it, and that replica's hosts at the time."""

    def note_outlier(self, event: OutlierFound) -> None:
        """Remember a replica that was left out, and use its copies no more."""
        record = self._records[event.replica]
        record.copies.forget("it was an outlier")
        if record.hosts is not None:
            self._outliers[event.shard] = record, record.hosts

    def note_cleared(self, event: BatchesCleared) -> None:
        """Blame the hosts of the shard's last outlier, if that was in this start of the run."""
        if event.shard not in self._outliers:
            return
        record, hosts = self._outliers.pop(event.shard)
        is_second_strike = event.cause == "hosts" and hosts.note_wrong_numbers()
        if (
            is_second_strike
            and record.hosts is hosts
            and any(each.has_state for each in self._records if each is not record)
        ):
            cause = "it was an outlier twice on batches that a peer trained normally"
            record.force_failure(ReplicaFailure(cause=cause, state_fault=StateFault.BAD_HOST))
