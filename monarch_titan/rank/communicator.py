"""One quorum's NCCL communicator (RCCL on AMD), and the only code that calls it once it is connected.

A collective is a kernel that waits for its peers until the communicator is aborted, and then ends as if it had
succeeded. Nothing in NCCL or torch aborts it without also ending the process, so a thread watches the exchanges. It
aborts when a member is reported as failed, when NCCL has noticed an error, or after the timeout.

The abort frees the communicator. Neither NCCL nor torch 2.16 survives a second abort, a later collective, or a wait for
a collective whose group is gone, and two threads must not poll at once. So each call takes one lock and first checks
for an abort.

A replica that gives up an exchange closes its connections. Over TCP its peers notice that at once, but over RDMA or
NVLink they may not. NCCL cannot be interrupted while it connects a new quorum: if a replica fails then, the attempt
keeps one or two cores of each rank busy until the timeout. Each failed peer leaves about one open socket in the
survivors.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeVar

import torch
from torch.distributed import ProcessGroup
from torch.distributed.distributed_c10d import AllgatherOptions, AllToAllOptions

from monarch_titan import upstream
from monarch_titan.errors import one_line
from monarch_titan.float8.collectives import PendingTransfer
from monarch_titan.rank.tensors import on_this_device
from monarch_titan.runtime import tasks
from monarch_titan.runtime.timeouts import (
    NCCL_CALL_SECONDS,
    NCCL_POLL_SECONDS,
    NCCL_REVOKE_SECONDS,
    NCCL_WATCHER_SECONDS,
)

T = TypeVar("T")

MILLISECOND = timedelta(milliseconds=1)


class NcclCommunicator:
    """A ``ByteTransport`` with an all-reduce, for use within ``run``.

    Args:
        group: from ``upstream.connect_nccl``.
        timeout: the longest that one exchange may take, from the moment at which its stream reaches it.
        on_wait: called again and again, from another thread, while an exchange has begun and is not over.
    """

    def __init__(self, group: ProcessGroup, timeout: timedelta, on_wait: Callable[[], None]) -> None:
        self._on_wait = on_wait
        self.rank = group.rank()
        self.size = group.size()
        self._group: Any = group
        self._timeout = timeout
        self._handle = upstream.NcclHandle(group)
        self.lost = threading.Event()
        """Whether a member of the quorum has failed. An exchange that is over by then still counts."""
        self._calling = threading.Lock()
        self._aborting = threading.Lock()
        self.failure = ""
        """Why the communicator was aborted. Text, because an exception's traceback would hold the buffers."""
        self._call_seconds = NCCL_REVOKE_SECONDS
        """The longest that an abort waits for another thread's call."""
        self._watched: deque[_Span] = deque()
        """The exchanges that may still run, oldest first. One thread watches them in turn, while there are any."""
        self._listing = threading.Lock()

    def open_connections(self) -> None:
        """Connect each pair of members now, if NCCL could not interrupt the first all-to-all while it does that.

        Call it on a thread that can be abandoned. Raises RuntimeError after an abort.
        """
        if self._handle.can_revoke:
            return
        self._call_seconds = threading.TIMEOUT_MAX  # torch's timeout ends the call, and training does not wait for it
        with torch.Stream() as stream:
            received, sent = torch.zeros(2, self.size, 16, dtype=torch.uint8, device=stream.device)
            self.run(lambda wire: wire.all_to_all(received, sent).wait())
        stream.synchronize()
        self._call_seconds = NCCL_REVOKE_SECONDS
        if self.failure:
            raise RuntimeError(self.failure)

    def run(self, exchange: Callable[[NcclCommunicator], object]) -> None:
        """Queue an exchange on the current stream. It has succeeded if the stream ends without a ``failure``."""
        if self.failure:
            return
        span = _Span()
        with self._listing:
            self._watched.append(span)
            if len(self._watched) == 1:
                tasks.start(on_this_device(self._watch_all), "NCCL watch")
        try:
            exchange(self)
            span.close()
        except Exception as error:  # noqa: BLE001 (as in TorchFT: an aborted group can raise anything)
            self.abort(one_line(error))

    def note_loss(self) -> None:
        """Abort because a member has failed, unless all exchanges are over. Any thread may call it."""
        if not self.lost.is_set():
            self.lost.set()
            tasks.start(self._abort_for_watcher, "NCCL abort")

    def _abort_for_watcher(self) -> None:
        """The watcher's query of an event may wait for a call of the driver that itself waits for the collective."""
        time.sleep(NCCL_WATCHER_SECONDS)
        if self._watched:
            self.abort("a member has failed")

    def is_busy(self) -> bool:
        """Return whether kernels of an exchange may still run. After a failure, that is no longer known."""
        with self._listing:
            spans = list(self._watched)
        return not all(span.is_over() for span in spans) or bool(self.failure)

    def _watch_all(self) -> None:
        while True:
            self._watch(self._watched[0])
            with self._listing:
                self._watched.popleft()
                if not self._watched:
                    return

    def _watch(self, span: _Span) -> None:
        milliseconds = self._timeout // MILLISECOND
        began = time.monotonic()
        while not self.failure and not span.is_over():
            if span.has_begun():
                self._on_wait()
            else:
                began = time.monotonic()
            if self.lost.is_set():
                self.abort("a member has failed")
            elif error := self._nccl_error():
                self.abort(f"NCCL has lost a connection or cancelled a collective: {error}")
            elif time.monotonic() - began > self._timeout.total_seconds():
                self.abort(f"no result within fault_tolerance.process_group_timeout_ms ({milliseconds})")
            else:
                self.lost.wait(NCCL_POLL_SECONDS)

    def _nccl_error(self) -> str:
        """Return NCCL's error, if any. During another thread's call, only that thread can get it."""
        if not self._calling.acquire(blocking=False):
            return ""
        try:
            return "" if self.failure else self._handle.error(self._group)
        finally:
            self._calling.release()

    def abort(self, reason: str) -> None:
        """End all collectives and free the communicator, unless that is done. Any thread may call it."""
        with self._aborting:
            if self.failure:
                return
            self.failure = reason  # before any kernel ends
            if not self._call_ends(NCCL_CALL_SECONDS):
                self._interrupt_call()
            self._group.abort()
            self._group = None  # it holds the buffers of unfinished collectives

    def _interrupt_call(self) -> None:
        """End another thread's call that waits for a peer to connect, by revoking the communicator.

        An abort would end the call too, but would free the communicator while the call still polls it.
        """
        deadline = time.monotonic() + NCCL_REVOKE_SECONDS
        revoked = self._handle.revoke()
        if self._call_ends(self._call_seconds) and revoked:
            # At its end, revoking clears the flag with which an abort stops NCCL's threads.
            while self._handle.is_busy() and time.monotonic() < deadline:
                time.sleep(NCCL_POLL_SECONDS)

    def _call_ends(self, seconds: float) -> bool:
        """Wait for another thread's call, if there is one, and return whether it has ended in time."""
        if ended := self._calling.acquire(timeout=seconds):
            self._calling.release()
        return ended

    def _call(self, call: Callable[[Any], T]) -> T:
        """Call torch's group, which stays alive meanwhile. Raises RuntimeError once an abort is due."""
        with self._calling:
            group = self._group
            if self.failure or self.lost.is_set():
                raise RuntimeError(self.failure or "a member has failed")
            return call(group)

    def _start(self, collective: Callable[[Any], Any]) -> PendingTransfer:
        return _Queued(self._call(collective), self._call)

    # Collectives -----------------------------------------------------------------------------------------------------

    def all_reduce(self, tensors: list[torch.Tensor], options: Any) -> PendingTransfer:
        return self._start(lambda group: group.allreduce(tensors, options))

    def expect(self, received: torch.Tensor, rows: torch.Tensor) -> None:
        """Do nothing: collectives have no receives to post."""

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> PendingTransfer:
        # With single tensors, torch 2.13 takes NCCL's "in progress" for an error. With lists, it polls.
        return self._start(lambda group: group.alltoall(list(received), list(sent), AllToAllOptions()))

    def all_gather(self, rows: torch.Tensor) -> PendingTransfer:
        return self._start(lambda group: group.all_gather_single(rows.view(-1), rows[self.rank], AllgatherOptions()))


class _Span:
    """The work that is queued on the current stream from now until ``close``.

    The query of a ``torch.Event`` would keep the GIL while it waits for the driver, and so stop the heartbeats.
    """

    def __init__(self) -> None:
        self._begin = torch.cuda.Event()
        self._begin.record()
        self._end: torch.cuda.Event | None = None

    def close(self) -> None:
        end = torch.cuda.Event()
        end.record()
        self._end = end

    def has_begun(self) -> bool:
        return self._begin.query()

    def is_over(self) -> bool:
        return self._end is not None and self._end.query()


@dataclass(frozen=True, slots=True)
class _Queued:
    """A collective on NCCL's stream."""

    work: Any
    call: Callable[[Callable[[Any], Any]], Any]

    def wait(self) -> None:
        """Make the current stream wait for it."""
        self.call(lambda _: upstream.wait_on_stream(self.work))
