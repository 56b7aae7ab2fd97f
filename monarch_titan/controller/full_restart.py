"""The restart of all replicas from the newest saved state, when none of them has a state that is new enough.

The candidates are the copies in host memory of every replica, and the newest checkpoint. Replicas that have saved
the chosen state load it, and the others heal from them.

If the replica that should load the state waits for hosts, one with hosts loads the checkpoint in its place after 30 s,
or after 10 minutes if the waiting one has a newer copy. A complete checkpoint outranks a surviving replica whose state
is older.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from monarch_titan.control.contracts import CheckpointCatalog, RestartCheckpoint
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.events import CheckpointDamaged, Event, Restarted
from monarch_titan.controller.replica_record import InitialState, ReplicaRecord
from monarch_titan.controller.wait_limits import WaitLimits
from monarch_titan.errors import reason_of
from monarch_titan.runtime.tasks import ConditionSignal
from monarch_titan.runtime.timeouts import MAX_POLL_SECONDS, REPLACEMENT_SECONDS, STRANDED_SECONDS


class FullRestart:
    """Restarts the replicas from a saved state whenever the last replica with a training state has lost it.

    Args:
        checkpoints: None if the run has none.
        returns: whether a failure may take the run back to a checkpoint. A damaged checkpoint always may.
        log: receives every event, in order.
    """

    def __init__(
        self,
        records: Sequence[ReplicaRecord],
        checkpoints: CheckpointCatalog | None,
        ledger: DataLedger,
        changes: ConditionSignal,
        log: Callable[[Event], None],
        patience: WaitLimits,
        *,
        returns: bool = True,
    ) -> None:
        self._may_return = returns
        self._patience = patience
        self._records = records
        self._checkpoints = checkpoints
        self._ledger = ledger
        self._changes = changes
        self._log = log
        self._use_disk = True
        """Whether the failures that took the last state allow a return to a checkpoint."""
        self.return_count = 0
        """The times that the run has returned to a checkpoint."""
        self.saved = 0
        """The newest step that is known to be on the disk."""

    def note_saved(self, step: int) -> None:
        self.saved = max(self.saved, step)

    @property
    def needed(self) -> bool:
        """Whether no replica has a state that the others can heal from."""
        return not any(record.has_state for record in self._records)

    @property
    def possible(self) -> bool:
        """Whether there is a saved state to restart from."""
        return bool(self._newest_copies()) or (self._checkpoints is not None and self._use_disk)

    @property
    def single(self) -> bool:
        """Whether the run has one replica."""
        return sum(record.wanted for record in self._records) == 1

    def allow_return(self, *, allowed: bool) -> None:
        """Record whether the last failure allows a return to a checkpoint, should it have taken the last state."""
        self._use_disk = self._may_return and allowed

    async def rule_out(self, record: ReplicaRecord, file: str) -> bool:
        """End an attempt that has found a damaged file in its checkpoint, without a failure.

        Returns False if the controller finds the file intact: one faulty host must not rule out every checkpoint.
        """
        origin = record.attempt.origin
        if self._checkpoints is None or origin is None:
            return False
        if (damage := await self._checkpoints.confirm_damage(record.replica_id, origin.step, file)) is None:
            return False
        self._use_disk = True
        self._log(CheckpointDamaged(replica=record.replica_id, step=origin.step, reason=damage.reason))
        record.end_attempt()
        for peer in (self._records[replica] for replica in damage.replicas):
            if peer.attempt.origin == origin and not peer.attempt.launched:  # it may wait for hosts for hours
                peer.restart_from(None)
        return True

    def _candidates(self) -> list[ReplicaRecord]:
        return [record for record in self._records if record.wanted and not record.lost]

    async def keep(self) -> None:
        """Restart the replicas whenever that is needed. Returns if there is no state to restart from."""
        while True:
            await self._until_state_is_lost()
            stopped = await self._recall()
            while True:
                try:
                    if not await self._choose(stopped):
                        return
                    break
                except OSError as error:
                    self._patience.wait_out(f"the checkpoints cannot be read: {reason_of(error)}", self.saved)
                await asyncio.sleep(MAX_POLL_SECONDS)

    async def free_stranded_states(self) -> None:
        """Take the saved state from queued replicas that keep others waiting. Never returns."""
        while True:
            await self._changes.until(lambda: bool(self._stranded()))
            has_copy = any(each.attempt.origin and each.attempt.origin.from_copy for each in self._stranded())
            seconds = REPLACEMENT_SECONDS if has_copy else STRANDED_SECONDS  # a copy is newer than the checkpoint
            if not await self._changes.until(lambda: not self._stranded(), within=seconds):
                self._use_disk = self._may_return
                for record in self._stranded():
                    record.copies.forget("it had no hosts")
                    record.restart_from(None)

    def _stranded(self) -> list[ReplicaRecord]:
        """Return the queued replicas with a saved state, while one with hosts waits for a quorum."""
        attempts = (record.attempt for record in self._records)  # a replica without a state keeps requesting quorums
        if not any(each.asking or (each.has_begun and not each.has_state) for each in attempts):
            return []
        holders = [record for record in self._records if record.has_state]
        queued = [record for record in holders if record.queued]
        is_new_run = not self._patience.has_trained and all(each.attempt.origin == InitialState() for each in queued)
        is_last_state = len(queued) == len(holders) and not (self._checkpoints is not None and self._may_return)
        return [] if is_new_run or is_last_state else queued

    async def _recall(self) -> list[int]:
        """Stop all replicas, including those that are launched meanwhile, and return their numbers."""
        stopped: set[int] = set()

        def launched() -> list[ReplicaRecord]:
            return [record for record in self._records if record.attempt.launched]

        while launched():
            for record in launched():  # one that waits for a peer's state takes no orders
                record.recall()
                stopped.add(record.replica_id)
            await self._changes.until(lambda: not launched() or not all(each.attempt.recalled for each in launched()))
        return sorted(stopped)

    async def _until_state_is_lost(self) -> None:
        """Wait until no replica has a state, or all states are older than a checkpoint that can be loaded."""
        checked = None
        while True:
            await self._changes.until(lambda old=checked: self.needed or self._setback() != old)
            if self.needed:
                return
            if (checked := self._setback()) is not None and self._checkpoints is not None:
                saved = RestartCheckpoint()
                with contextlib.suppress(OSError):  # the survivors train on
                    saved = await self._checkpoints.newest_unread()
                if saved.outer_step > checked[0] and self._setback() == checked:
                    self._use_disk = True  # this return gets the run further, whatever has failed
                    return

    def _setback(self) -> tuple[int, int] | None:
        """Detect that all replicas that took the run's newest outer step have failed.

        Returns the survivors' newest outer step and the run's newest outer step in that case, otherwise None.
        """
        live = [record for record in self._records if record.has_state]
        if not live:
            return None
        kept, reached = (max(record.outer_step for record in each) for each in (live, self._records))
        return (kept, reached) if kept < reached else None

    async def _choose(self, stopped: list[int]) -> bool:
        """Give the newest saved state to the replicas that have saved it. Returns whether there is one."""
        checkpoint = None
        saved = 0
        saved_outer_step = 0
        if self._checkpoints is not None:  # even if it may not be loaded, a checkpoint rules out older copies
            saved = await self._checkpoints.last_step()
            if self._newest_copies():
                saved_outer_step = (await self._checkpoints.newest_unread()).outer_step
            if not self._copies_not_before(saved, saved_outer_step):
                if saved < self.saved:
                    raise FileNotFoundError(f"step {self.saved} has disappeared")
                loaders = [record for record in self._candidates() if not record.queued] or self._candidates()
                checkpoint = await self._checkpoints.newest([record.replica_id for record in loaders])
                saved = self.saved = checkpoint.step
                saved_outer_step = checkpoint.outer_step
        if chosen := self._copies_not_before(saved, saved_outer_step):
            source = "copies"
            step = self._copy_step()
            outer_step = chosen[0].copies.outer_step
            origin = InitialState(from_copy=True, step=saved)
        elif checkpoint is not None and self._use_disk and (chosen := self._holders_of(checkpoint)):
            source = "checkpoint"
            step = checkpoint.step
            outer_step = checkpoint.outer_step
            origin = InitialState(step=step, heirs=checkpoint.heirs)
            self.return_count += 1
            self._ledger.add(checkpoint.ledger)
        else:
            return False
        # Retraining lost steps counts as progress. Otherwise all failures in a long replay would count as consecutive.
        replay_from = None if self.single or origin.from_copy else step
        for record in self._records:
            record.roll_back(outer_step, replay_from=replay_from, loads=record in chosen)
            if record not in chosen or not origin.from_copy:
                record.copies.forget("not the state that the run restarted from")  # its outer steps may now be repeated
        for record in chosen:
            record.restart_from(origin)
        replicas = [record.replica_id for record in chosen]
        self._log(Restarted(source=source, step=step, outer_step=outer_step, replicas=replicas, stopped=stopped))
        return True

    def _holders_of(self, checkpoint: RestartCheckpoint) -> list[ReplicaRecord]:
        return [each for each in self._candidates() if not checkpoint.step or each.replica_id in checkpoint.replicas]

    def _newest_copies(self) -> list[ReplicaRecord]:
        """Return the replicas whose copies have the global state of the newest copy."""
        owners = [record for record in self._candidates() if record.copies.location is not None]
        newest = max((record.copies for record in owners), key=lambda each: (each.outer_step, each.step), default=None)
        return [record for record in owners if newest is not None and record.copies.history == newest.history]

    def _copies_not_before(self, step: int, outer_step: int) -> list[ReplicaRecord]:
        """Return ``_newest_copies`` unless they are older than a checkpoint.

        The steps alone do not tell: a copy of step 34 may precede the outer step with which a stop has saved step 34.
        """
        owners = self._newest_copies()
        is_new = bool(owners) and self._copy_step() >= step and owners[0].copies.outer_step >= outer_step
        return owners if is_new else []

    def _copy_step(self) -> int:
        return max((record.copies.step for record in self._newest_copies()), default=0)
