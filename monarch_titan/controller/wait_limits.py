"""Limits how long a run waits for an outage to end or for hosts to arrive."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from monarch_titan.control.events import Event, OutageBegan
from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.controller.replica_record import ReplicaRecord
from monarch_titan.errors import RunFailed
from monarch_titan.runtime.tasks import ConditionSignal
from monarch_titan.runtime.timeouts import ALLOCATION_WAIT_SECONDS


class WaitLimits:
    """Measures outages. An outage lasts until the run trains a higher step than ever before.

    Args:
        minimum: the fewest replicas that can take an outer step.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        policy: RecoveryPolicy,
        minimum: int,
        changes: ConditionSignal,
        log: Callable[[Event], None],
    ) -> None:
        self._records = records
        self._policy = policy
        self._minimum = minimum
        self._changes = changes
        self._log = log
        self.furthest = 0
        """The highest step that this start has trained."""
        self._since: float | None = None
        self._steps: set[int] = set()
        """The steps at which the outage has stopped all replicas."""
        self._is_announced = False

    @property
    def has_trained(self) -> bool:
        return self.furthest > 0

    def note_progress(self, step: int) -> None:
        if step > self.furthest:
            self.furthest = step
            self._since = None
            self._steps.clear()
            self._is_announced = False

    def wait_out(self, cause: str, step: int, *, announce: bool = True) -> None:
        """Record an error that has stopped all replicas. Raises RunFailed if the outage has lasted too long."""
        now = asyncio.get_running_loop().time()
        limit = self._policy.max_outage_seconds
        if self._since is None or step not in self._steps:  # a new outage, while the run repeats lost steps
            self._since = now
            self._steps.add(step)
        elif now - self._since > limit:
            raise RunFailed(f"an outage has outlasted monarch.recovery.max_outage_seconds ({limit:g}): {cause}")
        if announce and not self._is_announced:
            self._is_announced = True
            self._log(OutageBegan(reason=cause, limit_seconds=limit))

    def is_waiting(self) -> bool:
        """Return whether an outage is under way. Its time limit is enforced when replicas fail, in ``wait_out``."""
        return self._since is not None

    def lacks_replicas(self) -> bool:
        """Return whether too few replicas have a state for an outer step."""
        return sum(record.has_state for record in self._records) < self._minimum

    def lacks_hosts(self) -> bool:
        """Return whether an outer step has to wait for replicas that are queued."""
        return self._has_hosts_for_fewer_than(self._minimum)

    def _has_hosts_for_fewer_than(self, replicas: int) -> bool:
        is_queued = any(record.queued for record in self._records)
        return is_queued and sum(record.present for record in self._records) < replicas

    async def limit_wait_for_hosts(self, first_quorum: Callable[[], int] | None = None) -> str:
        """Wait until the run has lacked hosts for too long, and return the message for that.

        Args:
            first_quorum: in one allocation, returns the replicas that the first outer step needs. Its hosts wait in
                no queue and are paid for, so the limit is shorter, and also holds before that step.
        """
        limit = self._policy.max_host_wait_seconds
        if first_quorum is not None and limit == RecoveryPolicy().max_host_wait_seconds:
            limit = ALLOCATION_WAIT_SECONDS

        def is_stalled() -> bool:
            if self.has_trained:
                return self.lacks_hosts()
            return first_quorum is not None and self._has_hosts_for_fewer_than(first_quorum())

        while True:
            await self._changes.until(is_stalled)
            if self.has_trained:
                self._log(OutageBegan(reason="too few replicas have hosts", limit_seconds=limit))
            began = asyncio.get_running_loop().time()
            if not await self._changes.until(lambda: not is_stalled(), within=limit):
                return f"no hosts have come within monarch.recovery.max_host_wait_seconds ({limit:g})"
            if self._since is not None:
                self._since += asyncio.get_running_loop().time() - max(began, self._since)
