"""Decides whether a start of the run succeeds or fails, and what is saved before it fails."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from monarch_titan.control.contracts import HostShortage
from monarch_titan.control.events import (
    CODE_FAILS,
    DATA_FAILS,
    TOO_FEW_REPLICAS,
    Event,
    OnEndMissed,
    RunEnding,
    SpikePersisted,
)
from monarch_titan.controller.end_barrier import EndBarrier
from monarch_titan.controller.failures.blame import FailureDecision
from monarch_titan.controller.failures.final_message import FatalFailure, SavedBatches
from monarch_titan.controller.failures.history import FailureHistory
from monarch_titan.controller.failures.incidents import FailureBlame, FailureIncident
from monarch_titan.controller.full_restart import FullRestart
from monarch_titan.controller.replica_record import ReplicaRecord
from monarch_titan.controller.wait_limits import WaitLimits
from monarch_titan.errors import RunFailed
from monarch_titan.runtime.tasks import ConditionSignal, first_result

GO_BACK = "If that data is fine, the weights are not: go back with monarch.skip_data=[STEP,STEPS]"


class RunOutcome:
    """The end of one start. The first reason to fail is the one that the user gets.

    Args:
        min_replicas: ``monarch.min_replicas``, or 1 if that is not set.
        saved_batches: None if the run writes no checkpoints.
        end_callbacks: the callbacks that have an ``on_end``.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        barrier: EndBarrier,
        restart: FullRestart,
        patience: WaitLimits,
        failures: FailureHistory,
        changes: ConditionSignal,
        log: Callable[[Event], None],
        *,
        min_replicas: int,
        saved_batches: SavedBatches | None,
        end_callbacks: Sequence[str],
    ) -> None:
        self._records = records
        self._barrier = barrier
        self._restart = restart
        self._patience = patience
        self._failures = failures
        self._changes = changes
        self._log = log
        self._min_replicas = min_replicas
        self._saved_batches = saved_batches
        self._end_callbacks = end_callbacks
        self._reason: str | None = None
        self._fails_now = False
        """False while its healthy replicas save."""
        self._last_failure = "", ""
        """The process and the cause."""
        self._spike: SpikePersisted | None = None
        self.verdict: FatalFailure | None = None
        """The failure of a replica that ends the run, if any."""
        self.has_finished = False
        self.is_interrupted = False
        """With ``has_finished``: whether an order has ended the start before the run's end."""

    @property
    def is_failing(self) -> bool:
        return self._reason is not None

    @property
    def has_begun(self) -> bool:
        """Whether the run is ending, for any reason."""
        return self.has_finished or self.is_failing or self._barrier.ends_early

    # Reasons to fail -------------------------------------------------------------------------------------------------

    def has_no_state_after(self, decision: FailureDecision) -> bool:
        """Return whether a failure has taken the last state that the run could train on, or could save."""
        if self.is_failing or decision.blame.ends_run:
            return self._restart.needed and not any(each.attempt.saves_only for each in self._records)
        return self._restart.needed and not self._restart.possible

    def note_failure(self, record: ReplicaRecord, failure: FailureIncident, decision: FailureDecision) -> None:
        """Begin the end of the run if a replica's failure calls for it. Raises RunFailed at the limit of an outage."""
        process = f"replica {record.replica_id}" + ("" if failure.rank is None else f" rank {failure.rank}")
        self._last_failure = process, failure.cause
        has_no_state = self.has_no_state_after(decision)
        if not self.is_failing and (has_no_state or decision.blame.ends_run):
            self.verdict = FatalFailure(decision.blame, failure)
        if has_no_state:
            self._fail_without_state()
        elif decision.blame.ends_run:
            self._save_and_fail(failure.cause, CODE_FAILS if decision.blame is FailureBlame.CODE else DATA_FAILS)
        elif decision.saves_only:
            self._reason = self._reason or f"the run was stopped while step {failure.step} failed: {failure.cause}"
        else:
            # A lack of hosts has its own time limit.
            if not decision.counts and self._patience.lacks_replicas() and not self._patience.lacks_hosts():
                self._patience.wait_out(failure.cause, record.step, announce=decision.blame is FailureBlame.OUTAGE)
            self._require_replicas()

    def note_spike(self, spike: SpikePersisted) -> None:
        """Note that the replicas stop because of a spike."""
        self._spike = spike

    def _require_replicas(self) -> None:
        joined = [peer for peer in self._records if peer.joined]
        left = sum(not peer.lost for peer in joined)
        process, cause = self._last_failure
        last = f"the last failure: {process}: {cause}"
        if not left:
            self.fail(f"0 of {len(joined)} replicas left; {last}")
        elif left < self._min_replicas:
            count = f"{left} of {len(joined)} replicas left"
            self._save_and_fail(f"{count}, monarch.min_replicas is {self._min_replicas}; {last}")

    def _fail_without_state(self) -> None:
        process, cause = self._last_failure
        self.fail(f"{process} failed and no other replica is left to heal from: {cause}")

    def fail(self, reason: str) -> None:
        """Fail the run at once."""
        self._reason = self._reason or reason
        self._fails_now = True
        self._changes.notify()

    def refuse_code(self, reason: str, *, saves: bool) -> None:
        """Fail the run because of a user's code, at once or after a final checkpoint."""
        if saves:
            self._save_and_fail(reason, CODE_FAILS)
        else:
            self.fail(reason)

    def _save_and_fail(self, reason: str, ending: str = TOO_FEW_REPLICAS) -> None:
        """Fail the run after a final checkpoint of its healthy replicas, or at once if there can be none."""
        if self._saved_batches is None or not self._barrier.request_early_end():
            self.fail(reason)
        elif not self.is_failing:
            self._reason = reason
            self._log(RunEnding(reason=ending))

    # Tasks -----------------------------------------------------------------------------------------------------------

    async def watch(self, shortage: HostShortage | None, quorum_size: Callable[[], int]) -> None:
        """Raise RunFailed once the run has failed, and has saved what it can. Never returns."""

        def must_fail() -> bool:
            # The peers keep their hosts while a copy is saved, so the run does not wait in a queue for that.
            savers = (record for record in self._records if record.attempt.saves_only)
            return self._fails_now or any(record.held or record.queued for record in savers)

        await first_result(self._changes.until(must_fail), self._keep_state(), self._keep_hosts(shortage, quorum_size))
        raise RunFailed(self._describe_verdict() or self._reason)

    async def _keep_state(self) -> None:
        await self._restart.keep()  # returns only if no state is left to restart from
        self._fail_without_state()

    async def _keep_hosts(self, shortage: HostShortage | None, quorum_size: Callable[[], int]) -> None:
        """Return once the run has waited too long for hosts or can get no more. Replicas that run save first."""

        def replicas_to_train() -> int:
            return self._min_replicas if self._patience.has_trained else quorum_size()

        def can_save() -> bool:
            return any(record.replica is not None and record.attempt.has_state for record in self._records)

        if shortage is None:
            reason = await self._patience.limit_wait_for_hosts()
        else:
            reason = await first_result(shortage(replicas_to_train), self._patience.limit_wait_for_hosts(quorum_size))
        if can_save():
            self._save_and_fail(reason)
            await self._changes.until(lambda: not can_save())
        self.fail(reason)

    async def finish(self, max_spike_steps: int) -> None:
        """Return once all replicas have finished and agree. Raises RunFailed if that is no success."""
        if (difference := await self._barrier.reached()) is not None:
            raise RunFailed(difference)
        ends = [report for record in self._records for report in record.attempt.finished.values()]
        step = ends[0].step
        if self.is_failing:
            saved = "the run has saved step" if len(self._records) == 1 else "the others have saved step"
            raise RunFailed(self._describe_verdict() or f"{self._reason}; {saved} {step}")
        if ends[0].is_stuck:
            raise RunFailed(f"no replica has trained the last steps in three tries; the run has stopped at step {step}")
        if self._spike is not None and ends[0].interrupted:
            limit = f"monarch.recovery.max_spike_steps = {max_spike_steps}"
            saved = "" if self._saved_batches is None else f"; step {step} has the state before it. {GO_BACK}"
            raise RunFailed(f"a spike has outlasted {self._spike.steps} steps of skipped data ({limit}){saved}")
        if any(end.interrupted for end in ends) and not self._barrier.ends_early:
            raise RunFailed(f"hosts that could not reach the controller stopped the run at step {step}")
        if not ends[0].interrupted:
            self._failures.report_blocked_shards()
            self._require_on_end(step)
        self.is_interrupted = ends[0].interrupted
        self.has_finished = True

    def _require_on_end(self, step: int) -> None:
        """Name the replicas whose ``on_end`` has never returned. Raises RunFailed, unless they were lost earlier.

        One of them may have had to publish the model.
        """
        missing = [each for each in self._records if each.wanted and not each.has_been_held]
        if not (missing and self._end_callbacks):
            return
        self._log(OnEndMissed(replicas=[each.replica_id for each in missing], callbacks=list(self._end_callbacks)))
        # A replica that is given up at the last step has probably failed in on_end itself.
        if due := [f"replica {each.replica_id}" for each in missing if not each.lost or each.step >= step]:
            saved = f"; step {step} is saved, so the same command repeats only the end" if self._saved_batches else ""
            raise RunFailed(f"on_end has not finished in {' and '.join(due)}{saved}")

    def _describe_verdict(self) -> str:
        """Return the message for a verdict against the code or the data, or "" without one."""
        if self.verdict is None or not self.verdict.blame.ends_run:
            return ""
        saved = self._failures.saved
        skips = None
        if self._saved_batches is not None:
            skips = self._saved_batches.steps_to_skip(self.verdict, saved, is_single=len(self._records) == 1)
        return self.verdict.describe(saved, skips)
