"""Writes a rank's snapshots in the background, one after the other.

A snapshot starts between two steps and is written during the next forward and backward pass, which change neither the
parameters nor the optimizer. The optimizer step waits for it. On a GPU it is the training stream that waits, so the
host stays ahead of the device.

Pinning takes about 1 s per GB and holds up the launches of kernels, so a step beside it would count as hung. Therefore
a snapshot's memory is pinned before the next step begins.
"""

from __future__ import annotations

import functools
import logging
import os
import secrets
import threading
import time
from concurrent.futures import Future

import torch

from monarch_titan import upstream
from monarch_titan.control.events import FallbackUsed, TransportLimited
from monarch_titan.options.sections import Monarch
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.progress import TrainingPhase
from monarch_titan.rank.tensors import from_all_ranks, on_side_stream
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.connection import socket_path
from monarch_titan.snapshots.rdma import RdmaTransport
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store import SnapshotLabel
from monarch_titan.snapshots.store_client import RankSlots, WrittenSnapshot

logger = logging.getLogger(__name__)


def _warn(context: ReplicaContext, subject: str, reason: str) -> None:
    logger.warning(reason)
    context.report(FallbackUsed(hosts=[context.hostname], subject=subject, reason=reason))


def open_slots(context: ReplicaContext, monarch: Monarch) -> RankSlots:
    """Return the slots of a rank in this host's store."""

    def limited(reason: str) -> None:
        if context.rank % monarch.procs_per_host == 0:
            context.report(TransportLimited(replica=context.replica, reason=reason))

    warn = functools.cache(functools.partial(_warn, context))  # once for each reason
    rdma = None
    transport = monarch.state_transport
    if context.actor is not None and transport != "tcp" and monarch.data_shards > 1:
        rdma = RdmaTransport(transport, context.actor, limited)
    store = socket_path(os.environ.get("XDG_RUNTIME_DIR", ""))
    access = {"hostname": context.hostname, "secret": context.secret, "transport": transport}
    copies = {"keeps_copies": monarch.recovery.copy_interval != 0, "is_mirrored": monarch.recovery.copies > 0}
    return RankSlots(store, context.replica, context.rank, **access, **copies, rdma=rdma, warn=warn)


class SnapshotWriter:
    """Starts snapshots, and keeps training from changing their tensors too early."""

    def __init__(self, context: ReplicaContext, monarch: Monarch) -> None:
        self.slots = open_slots(context, monarch)
        self._context = context
        self._progress = context.progress
        self._ranks_per_host = monarch.procs_per_host
        self._has_peers = monarch.data_shards > 1
        self._healing_bytes = 0
        self._free_at_start: int | None = None
        self._idle = threading.Event()
        """Set when the last snapshot has ended."""
        self._idle.set()
        self._read: list[Future[torch.Event | None]] = []
        """For each snapshot that training has not waited for: the event after which its tensors may change."""
        self._overlaps = False
        self._delay = 0.0

    def start(
        self, snapshot: Snapshot, label: SnapshotLabel | None = None, *, hold: bool = False
    ) -> Future[WrittenSnapshot]:
        """Start to write a snapshot, and return when its memory is pinned. Call it between steps or in a quorum.

        Args:
            label: the label, if this is a copy. Without one, the snapshot goes to the spare slot, and is held.
            hold: keep it unchanged until ``slots.release``.
        """
        before = self._idle
        read = Future[torch.Event | None]()
        slots = self.slots
        idle = self._idle = threading.Event()
        pinned = threading.Event()

        def queued() -> None:
            if upstream.accelerator() is not None:
                read.set_result(event := torch.accelerator.current_stream().record_event())
                event.synchronize()

        def write() -> WrittenSnapshot:
            before.wait()
            name = label or SnapshotLabel(0, 0, "", secrets.token_hex(8), slots.spare_slot(slots.in_use()))
            written = slots.write(name, snapshot, hold=hold or label is None, pinned=pinned.set, queued=queued)
            if upstream.accelerator() is None:  # this thread competes with training for the cores
                self._delay += time.thread_time()
            return written

        done = tasks.start(on_side_stream(write, "snapshots"), "snapshot")
        done.add_done_callback(lambda _: read.done() or read.set_result(None))
        done.add_done_callback(lambda _: idle.set())
        done.add_done_callback(lambda _: pinned.set())
        self._read.append(read)
        if upstream.accelerator() is not None:
            began = time.monotonic()
            pinned.wait()
            self._delay += time.monotonic() - began
        if not self._overlaps:
            self.wait()
        return done

    def before_update(self, *, overlaps: bool = True) -> None:
        """Wait before the optimizer step. ``overlaps``: the next snapshot may last until this point of its step."""
        self._overlaps = overlaps
        self.wait()

    def wait(self) -> None:
        """Wait until the trainer's tensors may change."""
        reads = self._read
        self._read = []
        if not reads:
            return
        with self._progress.waiting(TrainingPhase.PAUSE):
            began = time.monotonic()
            for event in filter(None, [read.result() for read in reads]):
                torch.accelerator.current_stream().wait_event(event)
            self._delay += time.monotonic() - began

    def has_room(self, size: int) -> bool:
        """Return whether each rank of this host can have ``size`` bytes of its memory."""
        if reason := self._refusal(size):
            logger.info("no room in host memory: %s", reason)
        return not reason

    def lack_of_room(self, size: int) -> str:
        """Reserve ``size`` bytes for this rank. Returns the reason if a rank has no room, and else an empty string.

        All ranks of the replica call this together.
        """
        if reason := max(from_all_ranks(self._refusal(size))):
            self._refusal(0)
        return reason

    def _refusal(self, size: int) -> str:
        try:
            self.slots.reserve(size, self._ranks_per_host)
        except OSError as error:
            return str(error) or repr(error)
        return ""

    def add_to_healing(self, size: int) -> None:
        """Count ``size`` more bytes for this rank while it heals or serves a peer, and warn if the host lacks them."""
        if not self._has_peers or self._context.rank % self._ranks_per_host:
            return
        if self._free_at_start is None:
            try:
                self._free_at_start = self.slots.free_bytes()
            except OSError:  # the first snapshot reports it
                return
        self._healing_bytes += size * self._ranks_per_host
        if self._healing_bytes > self._free_at_start:
            sizes = f"{self._healing_bytes / 2**30:,.2f} GiB of host memory, and {self._free_at_start / 2**30:,.2f} GiB"
            reason = f"healing will probably fail: it needs {sizes} are free. Use more monarch.hosts_per_replica."
            _warn(self._context, "host memory", reason)

    def finish(self) -> None:
        """Wait until all snapshots are in the store."""
        self._idle.wait()

    def take_delay(self) -> float:
        """Return the seconds by which snapshots have delayed the host since the last call."""
        seconds = self._delay
        self._delay = 0.0
        return seconds
