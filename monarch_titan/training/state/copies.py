"""Copies of a rank's state in host memory, from which its replica continues after a failure.

A copy starts between two steps and is written during the next forward and backward pass, which change neither the
parameters nor the optimizer. The optimizer step waits for it. Each rank has two slots, and no rank overwrites one
before all ranks have completed the other, so the ranks always have one step in common.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import secrets
import statistics
import time
from collections import deque
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, TypeVar

import torch
import torch.distributed as dist

from monarch_titan import upstream
from monarch_titan.control import tasks
from monarch_titan.control.copies import SLOTS, CopyLocation, CopyLost, StoreAddress, automatic_interval
from monarch_titan.control.data_interface import data_address
from monarch_titan.control.events import CopiesOff, CopyKept, CopyRestored, ReplicaRejoined, StateAdopted
from monarch_titan.errors import one_line
from monarch_titan.training import copy_state
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.copy_slots import RankSlots, Snapshot
from monarch_titan.training.copy_store import Label, NoRoom, socket_path
from monarch_titan.training.progress import Phase
from monarch_titan.training.sync.diloco import OuterSync

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

logger = logging.getLogger(__name__)

T = TypeVar("T")

SAMPLES = 3
"""Number of recent copies whose median cost determines the automatic interval."""

TRIES = 3
"""Consecutive failed copies after which a replica trains without copies."""


def _from_all_ranks(value: T) -> list[T]:
    values = [value] * dist.get_world_size()
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


class Copies:
    """Writes and restores the copies of one rank. All ranks of the replica call each method together."""

    def __init__(self, trainer: MonarchTrainer, context: ReplicaContext) -> None:
        self._trainer, self._context, self._monarch = trainer, context, trainer.config.monarch
        self._slots = RankSlots(socket_path(os.environ["XDG_RUNTIME_DIR"]), context.replica, context.rank)
        self._host = context.rank // self._monarch.procs_per_host
        self._transient = copy_state.transient_buffers(trainer)
        self._location: CopyLocation | None = None
        self._label: Label | None = None
        """The copy that was started last, until the ranks have agreed on its outcome."""
        self._reported: Label | None = None
        """The last copy that the controller knows of. It learns of the first only once all ranks have it."""
        self._work: list[Future[None]] = []
        """The write of that copy on this host, followed by its transfers to other hosts."""
        self._slot = self._failures = 0
        self._steps, self._interval = 0, 1
        self._off = self._overlaps = False
        self._began = time.monotonic()
        self._costs: list[float] = []
        """Seconds by which the parts of the last copy delayed training."""
        self._typical = False
        """Whether later copies will cost as much as the last one. The first write to a slot is slower."""
        self._estimates: deque[int] = deque(maxlen=SAMPLES)
        if trainer.manager is not None:
            # Healing can replace the state before the optimizer step. TorchFT loads the first registered state first.
            trainer.manager.register_state_dict_fn("copies", lambda _: self.wait(), lambda: None)

    def restore(self) -> None:
        """Load the newest usable copy that all ranks have, if any. Raises CopyLost if there is no other state."""
        trainer, context = self._trainer, self._context
        if context.copy is None:
            return
        rejoin = None if trainer.membership is None else trainer.membership.rejoin
        if context.heals and rejoin is None:
            return  # the peers commit every step, so the copy is out of date
        found = self._slots.find(context.copy.writer, context.copy.holders(self._host))
        labels = [each for each in set.intersection(*_from_all_ranks(set(found))) if each.step >= context.min_copy_step]
        if labels and context.heals and rejoin is not None:
            current = (peers := rejoin.peers()) and (peers.outer_step, peers.lineage)
            labels = [each for each in labels if (each.outer_step, each.lineage) == current]
        if labels and self._load(label := max(labels), found[label]):
            where = {"replica": context.replica, "step": label.step, "outer_step": label.outer_step}
            if context.rank == 0:
                context.report(CopyRestored(**where))
            if context.heals and rejoin is not None:
                rejoin.enter()
                return
            if trainer.membership is not None:
                context.report(StateAdopted(**context.ids(), outer_step=label.outer_step, lineage=label.lineage))
            if context.rank == 0:
                context.report(ReplicaRejoined(**where, source=None))
        elif context.needs_copy:
            raise CopyLost

    def _load(self, label: Label, store: StoreAddress | str) -> bool:
        """Load a copy if all ranks can read theirs."""
        state = None
        try:
            state = self._slots.read(label, store)
        except OSError as error:
            logger.warning("could not read the copy of step %d: %s", label.step, error)
        if not all(_from_all_ranks(state is not None)):
            return False
        copy_state.load(self._trainer, state)
        self._slot = (label.slot + 1) % SLOTS
        return True

    def before_update(self) -> None:
        """Wait before the optimizer step. Copies overlap with training only in a trainer whose step calls this."""
        self._overlaps = True
        self.wait()

    def wait(self) -> None:
        """Wait until the trainer's tensors may change."""
        if self._work and not self._work[0].done():
            began = time.monotonic()
            with self._context.progress.waiting(Phase.PAUSE):
                wait(self._work[:1])
            self._costs.append(time.monotonic() - began)
        # The ranks agree on this copy only before the next one, too late for the controller's choice of the newest.
        if self._reported is not None and self._label is not None and self._work[0].exception() is None:
            self._report(self._label)

    def between_steps(self) -> None:
        """Count a step, and start a copy if one is due."""
        self._steps += 1
        if self._off or not self._is_due():
            return
        self.wait()
        if upstream.accelerator() is not None:
            torch.accelerator.current_stream().synchronize()  # the rest of the step is not a cost of the copy
        began = time.monotonic()
        finite = copy_state.is_finite(self._trainer)
        self._costs.append(time.monotonic() - began)
        if self._agree(finite):
            self._start()

    def _is_due(self) -> bool:
        """Return whether the interval has passed. An automatic one of at most a window also restarts with the window.

        A copy from before the last outer step is of no use beside the peers, and undoes that step if all replicas fail.
        """
        membership = self._trainer.membership
        if membership is None or not isinstance(sync := membership.sync, OuterSync):
            return self._steps >= self._interval
        automatic = self._monarch.recovery.copy_interval is None and self._interval <= sync.interval
        return not sync.exchanging and (self._steps >= self._interval or (automatic and membership.committed))

    def _agree(self, finite: bool) -> bool:
        """Agree on the outcome of the last copy and on the interval. Returns whether the next copy may start."""
        busy = not all(work.done() for work in self._work)
        error = None if busy else next(filter(None, (work.exception() for work in self._work)), None)
        votes = [busy, error is not None, not finite, self._estimate()]
        if dist.get_world_size() > 1:
            tensor = torch.tensor(votes, dtype=torch.float32, device=self._trainer.device)
            dist.all_reduce(tensor, dist.ReduceOp.MAX)
            votes = tensor.tolist()
        any_busy, any_failed, any_not_finite, estimate = votes
        if any_busy:
            return False
        if any_failed:
            self._note_failure(error)
        elif self._label is not None:
            self._slot, self._failures = (self._slot + 1) % SLOTS, 0
            self._report(self._label)
            self._estimates.extend([int(estimate)] if estimate else [])
        self._label, self._work = None, []
        automatic = statistics.median_low(self._estimates) if len(self._estimates) == SAMPLES else 1
        self._interval = self._monarch.recovery.copy_interval or automatic
        return not (self._off or any_not_finite)

    def _estimate(self) -> int:
        """Return the automatic interval for the cost of the last copy, or 0 if that cost was not typical."""
        if not self._typical:
            return 0
        cost, manager = sum(self._costs), self._trainer.manager
        step = (time.monotonic() - self._began) / self._steps
        if manager is not None and self._trainer.config.fault_tolerance.interval == 1:
            cost *= manager.rank_and_size[1]  # each step also waits for the peers' copies
        return automatic_interval(cost, step)

    def _start(self) -> None:
        if first := self._location is None:
            self._location = self._locate()
        self._steps, self._began = 0, time.monotonic()
        membership = self._trainer.membership
        history = (0, "") if membership is None else (membership.manager.current_step(), membership.seen.lineage)
        label = self._label = Label(self._trainer.step, *history, self._location.writer, self._slot)
        snapshot = Snapshot(copy_state.capture(self._trainer, self._transient))
        self._typical = self._slots.is_mapped(label.slot, snapshot.size)
        self._costs = [time.monotonic() - self._began]
        written = tasks.start(functools.partial(self._write, label, snapshot), "copy")
        sends = (functools.partial(self._send, written, label, each) for each in self._location.holders(self._host)[1:])
        self._work = [written, *(tasks.start(send, "copy") for send in sends)]
        if first or not self._overlaps:
            self.wait()
        if first and all(_from_all_ranks(written.exception() is None)):
            self._report(label)  # the next agreement may be many steps away

    def _locate(self) -> CopyLocation:
        """Free this host's outdated copies, and learn the stores of the replica's other hosts."""
        monarch, per_host, copies = self._monarch, self._monarch.procs_per_host, self._monarch.recovery.copies
        hosts = {(self._host - offset) % monarch.hosts_per_replica for offset in range(1 + copies)}
        ranks = [rank for rank in range(monarch.ranks_per_replica) if rank // per_host in hosts]
        address = self._slots.keep_only(ranks, data_address(self._context.hostname))
        writers, stores = zip(*_from_all_ranks((secrets.token_hex(8), address)), strict=True)
        return CopyLocation(writer=writers[0], stores=stores[::per_host], copies=copies)

    def _write(self, label: Label, snapshot: Snapshot) -> None:
        self._slots.write(label, snapshot)
        if self._trainer.device.type == "cpu":  # this thread competes with training for the cores
            self._costs.append(time.thread_time())

    def _send(self, written: Future[None], label: Label, store: StoreAddress) -> None:
        written.result()
        self._slots.send(label, store)

    def _report(self, label: Label) -> None:
        before, self._reported = self._reported, label
        if self._context.rank == 0 and label != before:
            history = {"step": label.step, "outer_step": label.outer_step, "lineage": label.lineage}
            self._context.report(CopyKept(**self._context.ids(), **history, location=self._location))

    def _note_failure(self, error: BaseException | None) -> None:
        """Count a failed copy. Turn copies off and free them if memory is short or copies keep failing."""
        own = None if error is None else (True, str(error)) if isinstance(error, NoRoom) else (False, one_line(error))
        no_room, reason = max(filter(None, _from_all_ranks(own)))
        logger.warning("could not copy the state to host memory: %s", reason)
        self._failures += 1
        self._off = no_room or self._failures >= TRIES
        if self._off:
            with contextlib.suppress(OSError):  # an unreachable store may be the reason
                self._slots.keep_only([], self._context.hostname)
            if self._context.rank == 0:
                self._context.report(CopiesOff(replica=self._context.replica, reason=reason))
