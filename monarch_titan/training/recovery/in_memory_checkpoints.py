"""Copies: the snapshots that all ranks of a replica take at the same steps, to resume from after a failure.

No rank overwrites one slot before all ranks have completed the other, so the ranks always have one step in common.

The automatic schedule is aligned with the outer steps, because each outer step makes the earlier copies useless. With a
window of 20 steps and a chosen interval of 6, copies follow steps 7, 14 and 20. If the interval is longer than a
window, a replica with peers takes its copies right after outer steps. Parameters that are not finite are never copied.
"""

from __future__ import annotations

import functools
import itertools
import logging
import secrets
import statistics
import time
from collections import deque
from concurrent.futures import Future, wait

import torch
import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.control.events import CopiesOff
from monarch_titan.control.in_memory_checkpoint_rules import (
    SLOTS,
    CopyLocation,
    CopySchedule,
    StoreAddress,
    automatic_interval,
)
from monarch_titan.control.trainer_reports import CopyKept
from monarch_titan.errors import one_line
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.progress import TimeCategory, TrainingPhase
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.rank.tensors import from_all_ranks, wait_for_stream
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store import SnapshotLabel
from monarch_titan.snapshots.store_client import WrittenSnapshot
from monarch_titan.training.recovery.in_memory_checkpoint_contents import CopyContents

logger = logging.getLogger(__name__)

SAMPLES = 3
"""Number of recent copies whose median cost determines the automatic interval."""

TRIES = 3
"""Consecutive failed copies after which a replica trains without copies."""


class InMemoryCheckpoints:
    """Decides when one rank writes a copy. All ranks of the replica call each method together.

    No copy is taken during a delayed exchange, from which no replica could resume.

    Args:
        has_user_code: whether a user's code may change the state between two steps.
    """

    def __init__(
        self,
        context: ReplicaContext,
        monarch: Monarch,
        clock: StepClock,
        sync: ReplicaSync,
        writer: SnapshotWriter,
        contents: CopyContents,
        device: torch.device,
        *,
        has_user_code: bool,
    ) -> None:
        self._context = context
        self._monarch = monarch
        self._clock = clock
        self._sync = sync
        self._device = device
        self._has_user_code = has_user_code
        self._writer = writer
        self._slots = writer.slots
        self._contents = contents
        self._host = context.rank // self._monarch.procs_per_host
        self._location: CopyLocation | None = None
        self._numbers = itertools.count()
        self._announced = False
        """Whether the controller knows the location."""
        self._written: Future[WrittenSnapshot] | None = None
        """The copy that was started last, until the ranks have agreed on its outcome."""
        self._sends: list[Future[None]] = []
        """The transfers of the last copy to other hosts."""
        self._complete_slot = 0
        """The slot that was complete before the last copy began."""
        self._failures = 0
        self._steps = 0
        self._on_gpu = upstream.accelerator() is not None
        self._trial_interval = 2 if self._on_gpu else 1
        """The automatic interval until the cost of a copy is known. On a GPU, that takes a step without one."""
        self._automatic = self._trial_interval
        self._usual_step: float | None = None
        """Seconds of a step that follows no copy."""
        self._began = time.monotonic()
        self._cost = 0.0
        self._estimates: deque[int] = deque(maxlen=SAMPLES)
        self._taken_at: int | None = None
        """Step of the last copy."""
        self._has_outer_step = False
        """Whether this process has taken a copy right after an outer step."""

    def between_steps(self) -> None:
        """Count a step, and start a copy if one is due."""
        if self._slots.keeps_copies and self._taken_at != self._clock.step:
            self._steps += 1
            if self._is_due() and not self._sync.exchanging:
                with self._context.progress.spending(TimeCategory.SAVING):
                    self._take(hold=False)

    def for_checkpoint(self) -> tuple[Snapshot, Future[WrittenSnapshot]] | None:
        """Start a snapshot that is held until ``release``, as a copy if possible. Returns None if there is no room.

        Validation and ``should_continue_training`` follow. A user's code there may change the state, so it has to wait
        for the snapshot, and a copy that is due after it is still taken.
        """
        steps = self._steps
        changes = self._has_user_code
        self._steps += 1
        staged = self._take(hold=True) if self._slots.keeps_copies and not self._sync.exchanging else None
        if staged is None or changes:
            self._steps = steps
            self._taken_at = None
        elif steps + 1 < (self._monarch.recovery.copy_interval or 0):
            self._steps = steps + 1  # the copies of a fixed interval stay at their steps
        if staged is None:
            snapshot = self._contents.capture()
            reserved = self._location is not None and self._slots.keeps_copies
            if not reserved and self._writer.lack_of_room(sum(tensor.nbytes for tensor in snapshot.tensors)):
                return None
            # New memory is touched and pinned at about 1 GB/s, for which training would wait each time.
            self._slots.keeps_memory = self._on_gpu
            staged = snapshot, self._writer.start(snapshot)
        if changes:
            self._writer.wait()
        return staged

    def release(self, written: WrittenSnapshot) -> None:
        """End the use of the result of ``for_checkpoint``. Any thread of one rank may call this."""
        self._slots.release(written.label)

    def _is_due(self) -> bool:
        monarch = self._monarch
        schedule = CopySchedule.of(
            monarch.recovery.copy_interval, self._automatic, window=self._sync.window, has_peers=monarch.data_shards > 1
        )
        # The first outer step makes all earlier copies useless beside running peers, and changes the cost of a copy.
        ends_first_window = schedule.window > 0 and self._clock.committed and not self._has_outer_step
        return (
            self._location is None
            or ends_first_window
            or schedule.is_due(self._steps, window_ended=self._clock.committed)
        )

    def _take(self, *, hold: bool) -> tuple[Snapshot, Future[WrittenSnapshot]] | None:
        self._writer.wait()
        wait_for_stream()  # the rest of the step is not a cost of the copy
        self._writer.finish()
        began = time.monotonic()
        healthy = self._contents.is_healthy()
        checking = time.monotonic() - began
        if (slot := self._agree(healthy)) is None:
            return None
        began = time.monotonic()
        snapshot = self._contents.capture()
        cost = checking + time.monotonic() - began
        if self._location is None and not self._prepare(snapshot):
            return None
        self._steps = 0
        self._began = began
        self._cost = cost
        self._taken_at = self._clock.step
        self._has_outer_step |= self._clock.committed
        return snapshot, self._start(snapshot, slot, hold=hold)

    def _agree(self, healthy: bool) -> int | None:
        """Agree on the outcome of the last copy and on the interval. Returns the slot for the next, if it may start."""
        work: list[Future] = [*filter(None, [self._written]), *self._sends]
        busy = not all(each.done() for each in work)
        error = None if busy else next(filter(None, (each.exception() for each in work)), None)
        try:
            in_use = self._slots.in_use()
        except OSError:  # the next write reports it
            in_use = set()
        votes = [busy, error is not None, not healthy, self._estimate(), *(slot in in_use for slot in range(SLOTS))]
        if dist.get_world_size() > 1:
            tensor = torch.tensor(votes, dtype=torch.float32, device="cpu").to(self._device, non_blocking=True)
            dist.all_reduce(tensor, dist.ReduceOp.MAX)
            votes = tensor.tolist()
        any_busy, any_failed, any_wrong, estimate, *read = votes
        if any_busy:
            return None
        self._written = None
        self._sends = []
        if any_failed:
            self._note_failure(error)
        elif work:
            self._failures = 0
            if estimate:
                self._estimates.append(int(estimate))
        is_known = len(self._estimates) == SAMPLES
        self._automatic = statistics.median_low(self._estimates) if is_known else self._trial_interval
        if any_wrong or all(read) or not self._slots.keeps_copies:
            return None
        return self._slots.spare_slot([slot for slot, is_read in enumerate(read) if is_read])

    def _estimate(self) -> int:
        """Return the automatic interval for the cost of the last copy, or 0 if later copies will cost less."""
        written = self._written
        if written is None or not written.done() or written.exception() or written.result().grew:
            return 0
        if written.result().label.step == self._clock.step:  # a checkpoint's copy of this step: no step has been timed
            return 0
        if self._on_gpu:
            if (slowdown := self._slowdown()) is None:
                return 0
            self._cost += slowdown
        self._cost += self._writer.take_delay()
        cost = self._cost
        step = (time.monotonic() - self._began) / self._steps
        if self._sync.interval == 1:
            cost *= self._sync.rank_and_size[1]  # each step also waits for the peers' copies
        return automatic_interval(cost, step)

    def _slowdown(self) -> float | None:
        """Return the seconds that the last copy has added to the step after it, or None if they are not known.

        The optimizer waits for the copy, and so may any other transfer to the host, which the host's clock misses.
        """
        first, *later = self._context.progress.take_durations() or [None]
        if usual := [*filter(None, later)]:
            self._usual_step = statistics.median(usual)
        return None if first is None or self._usual_step is None else max(0.0, first - self._usual_step)

    def _prepare(self, snapshot: Snapshot) -> bool:
        """Free this host's outdated copies, and learn the stores of the other hosts. Returns whether copies fit."""
        monarch = self._monarch
        per_host = self._monarch.procs_per_host
        copies = self._monarch.recovery.copies
        hosts = {(self._host - offset) % monarch.hosts_per_replica for offset in range(1 + copies)}
        self._slots.keep_only([rank for rank in range(monarch.ranks_per_replica) if rank // per_host in hosts])
        size = self._contents.full_bytes(snapshot, at_outer_steps=monarch.recovery.copy_interval is None)
        if reason := self._writer.lack_of_room((1 + copies) * size):
            self._turn_off(reason)
            return False
        writers, stores = zip(*from_all_ranks((secrets.token_hex(8), self._slots.address())), strict=True)
        self._location = CopyLocation(writer=writers[0], stores=stores[::per_host], copies=copies)
        return True

    def _start(self, snapshot: Snapshot, slot: int, *, hold: bool) -> Future[WrittenSnapshot]:
        assert self._location is not None
        history = self._sync.outer_step, self._sync.lineage
        label = SnapshotLabel(self._clock.step, *history, self._location.writer, slot, next(self._numbers))
        self._complete_slot = (slot + 1) % SLOTS
        self._slots.protect(slot)
        self._writer.take_delay()
        self._context.progress.take_durations()
        written = self._written = self._writer.start(snapshot, label, hold=hold)
        sends = (functools.partial(self._send, written, each) for each in self._location.holders(self._host)[1:])
        self._sends = [tasks.start(send, "copy") for send in sends]
        if self._announced:
            written.add_done_callback(lambda done: done.exception() or self._report(label))
            return written
        # The first copy makes the controller forget those of the attempt before, so all ranks must have it.
        with self._context.progress.waiting(TrainingPhase.PAUSE):
            wait([written])
        self._announced = all(from_all_ranks(written.exception() is None))
        if self._announced:
            self._report(label)
        return written

    def _send(self, written: Future[WrittenSnapshot], store: StoreAddress) -> None:
        self._slots.send(written.result(), store)

    def _report(self, label: SnapshotLabel) -> None:
        if self._context.rank == 0:
            history = {"step": label.step, "outer_step": label.outer_step, "lineage": label.lineage}
            self._context.report(CopyKept(**self._context.ids(), **history, location=self._location))

    def _note_failure(self, error: BaseException | None) -> None:
        """Count a failed copy, and turn copies off if they keep failing."""
        reason = max(from_all_ranks("" if error is None else one_line(error)))
        logger.warning("could not write an in-memory checkpoint: %s", reason)
        self._failures += 1
        self._slots.protect(self._complete_slot)
        if self._failures >= TRIES:
            self._slots.keeps_memory = False
            self._turn_off(reason)

    def _turn_off(self, reason: str) -> None:
        self._slots.stop_keeping()
        if self._context.rank == 0:
            self._context.report(CopiesOff(replica=self._context.replica, reason=reason))
