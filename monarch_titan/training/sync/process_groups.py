"""Process groups across replicas whose collectives abort as soon as a member is reported as failed.

TorchFT's groups notice a failed peer only when its connection breaks or the timeout expires. With a frozen process, an
unreachable host or NCCL, no connection breaks. The controller knows sooner and notifies all ranks of the other
replicas, through ``QuorumPeers``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist
import torchft
from torchft.process_group import ProcessGroup

from monarch_titan import upstream
from monarch_titan.control.data_interface import select_gloo_interface
from monarch_titan.float8.collectives import GroupWire, PairWire, Wire
from monarch_titan.float8.regions import Regions
from monarch_titan.options.sections import FaultTolerance

T = TypeVar("T")


class MemberLost(RuntimeError):
    """A replica of the quorum failed before or during a collective with it."""

    def __init__(self) -> None:
        super().__init__("a replica of the quorum failed")


def _connect_unless_lost(members: QuorumPeers, connect: Callable[[], T]) -> T:
    """Run ``connect`` on a thread and return its result.

    Raises MemberLost if a member fails first. The thread is then abandoned.
    """
    result: Future[T] = Future()
    settled = threading.Event()
    device = torch.accelerator.current_device_index() if torch.accelerator.is_available() else None

    def run() -> None:
        try:
            if device is not None:
                torch.accelerator.set_device_index(device)  # a new thread starts on device 0
            result.set_result(connect())
        except Exception as error:  # noqa: BLE001 (raised again in the waiting thread)
            result.set_exception(error)
        finally:
            settled.set()

    threading.Thread(target=run, name="connect", daemon=True).start()
    members.watch(settled.set)
    settled.wait()
    if members.lost:
        raise MemberLost
    return result.result()


class AbortableGloo(ProcessGroup):
    """A Gloo group that can be aborted. Gloo's own abort waits for the running collective.

    Aborting releases the waiting threads and abandons the collective, which ends when its connection does. The group
    and its buffers are kept until then, because the destructor would also block.

    Args:
        replicas_per_region: size of a region; 0 puts all replicas in one.
    """

    def __init__(self, timeout: timedelta, members: QuorumPeers, replicas_per_region: int = 0) -> None:
        super().__init__(0, 1)
        self._timeout, self._members, self._replicas_per_region = timeout, members, replicas_per_region
        self._group: ProcessGroup | None = None
        self._running: list[_Collective] = []
        self._abandoned: list[tuple[Any, list[_Collective]]] = []

    def configure(self, *args: Any, **kwargs: Any) -> None:
        """Connect to the members of the current quorum. Raises MemberLost if one fails meanwhile."""
        self.abort()
        select_gloo_interface()
        group = torchft.ProcessGroupGloo(self._timeout)
        _connect_unless_lost(self._members, lambda: group.configure(*args, **kwargs))
        self._group = group

    def allreduce(self, tensors: list[torch.Tensor], opts: Any) -> _Collective:
        """Reduce in place. The returned work raises MemberLost if a member fails before it completes."""
        return self._watched(lambda group: group.allreduce(tensors, opts))

    def run(self, exchange: Callable[[Wire | Regions], None]) -> _Collective:
        """Run a multi-message collective on a separate thread, which is abandoned if a member fails."""
        return self._watched(lambda group: _Exchange(exchange, self._wire(group, group.parent.rank(), group.size())))

    def _wire(self, group: Any, rank: int, size: int) -> Wire | Regions:
        if self._replicas_per_region:
            regions = self._members.regions(self._replicas_per_region)
            if 1 < len(regions) < size:
                return Regions(group, rank, regions)
        # Gloo's point-to-point messages support only CPU tensors.
        return PairWire(group, rank, size) if upstream.accelerator() is None else GroupWire(group, rank, size)

    def _watched(self, start: Callable[[Any], Any]) -> _Collective:
        if self._members.lost or self._group is None:
            raise MemberLost
        collective = _Collective(start(self._group), self._members)
        self._running = [*(other for other in self._running if not other.over()), collective]
        self._members.watch(collective.settled.set)
        return collective

    def abort(self) -> None:
        """Drop the group without waiting for its running collectives."""
        self._abandoned = [(group, works) for group, works in self._abandoned if not all(w.over() for w in works)]
        running = [collective for collective in self._running if not collective.over()]
        if running:
            self._abandoned.append((self._group, running))
        self._group, self._running = None, []

    def size(self) -> int:
        return self._group.size() if self._group is not None else 1

    def getBackendName(self) -> str:  # noqa: N802
        return "monarch-titan-gloo"


class _Collective(dist.Work):
    """A collective that ends when it is done or its quorum has lost a member, whichever is first."""

    def __init__(self, work: Any, members: QuorumPeers) -> None:
        super().__init__()
        self._work, self._members = work, members
        self.settled = threading.Event()
        work.get_future().add_done_callback(lambda _: self.settled.set())

    def over(self) -> bool:
        return self._work.is_completed()

    def wait(self, timeout: timedelta | None = None) -> bool:
        self.settled.wait()
        if self._members.lost and not self.over():
            raise MemberLost
        return self._work.wait()

    def get_future(self) -> Any:
        return self._work.get_future()


class _Exchange:
    """The work handle of a collective that is written in Python and runs on a thread."""

    def __init__(self, exchange: Callable[[Wire | Regions], None], wire: Wire | Regions) -> None:
        self._future: torch.futures.Future[Any] = torch.futures.Future()
        # Stored in the future, the error would form an uncollectable cycle, and its traceback holds all buffers.
        self._error: Exception | None = None

        def run() -> None:
            try:
                exchange(wire)
            except Exception as error:  # noqa: BLE001 (raised again in wait)
                self._error = error.with_traceback(None)
            self._future.set_result(None)

        threading.Thread(target=run, name="exchange", daemon=True).start()

    def is_completed(self) -> bool:
        return self._future.done()

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future

    def wait(self) -> bool:
        self._future.wait()
        if self._error is not None:
            raise self._error
        return True


class AbortableNCCL(torchft.ProcessGroupNCCL):
    """NCCL (RCCL on AMD), which can be aborted from another thread."""

    def __init__(self, timeout: timedelta, members: QuorumPeers) -> None:
        upstream.disarm_stale_timers()
        super().__init__(timeout)
        self._members = members
        self._connecting_thread: threading.Thread | None = None
        """The thread that is connecting, or has connected, to the current quorum."""

    def configure(self, *args: Any, **kwargs: Any) -> None:
        """Connect to the members of the current quorum. Raises MemberLost if one fails meanwhile."""
        connect = super().configure

        def register_and_connect() -> None:
            self._connecting_thread = threading.current_thread()
            connect(*args, **kwargs)

        _connect_unless_lost(self._members, register_and_connect)

    def _create_pg(self, store: Any, rank: int, world_size: int) -> Any:
        with upstream.nonfatal_nccl_errors():
            group = super()._create_pg(store, rank, world_size)
        if self._connecting_thread is not threading.current_thread():
            raise MemberLost  # an abandoned thread must not replace its successor's group
        return group

    def allreduce(self, tensors: list[Any], opts: Any) -> Any:
        works: list[Any] = []
        self._members.watch(lambda: None if works and works[0].is_completed() else self.abort())
        works.append(super().allreduce(tensors, opts))
        return works[0]

    def run(self, exchange: Callable[[Wire], None]) -> None:
        """Queue a multi-message collective on the stream. As with other collectives, ``errored`` shows an abort."""
        over: list[torch.Event] = []
        self._members.watch(lambda: None if over and over[0].query() else self.abort())
        exchange(GroupWire(self, self.parent.rank(), self.size()))
        end = torch.Event(enable_timing=False)
        end.record()
        over.append(end)

    def errored(self) -> Exception | None:
        """Return the group's error, which is MemberLost if it was aborted because a member failed."""
        error = super().errored()
        return MemberLost() if error is not None and self._members.lost else error


def process_group(
    config: FaultTolerance, members: QuorumPeers, *, offloaded: bool = False
) -> AbortableGloo | AbortableNCCL:
    """Return the group across replicas, which is empty until the first quorum configures it.

    Args:
        offloaded: whether the parameters, and thus the exchanged buffers, are in CPU memory.
    """
    backend, timeout = config.process_group, timedelta(milliseconds=config.process_group_timeout_ms)
    if backend == "auto":
        through_host = upstream.accelerator() is None or offloaded or config.replicas_per_region > 0
        backend = "gloo" if through_host or upstream.nccl_is_rewritten() else "nccl"
    if backend == "gloo":
        return AbortableGloo(timeout, members, config.replicas_per_region)
    return AbortableNCCL(timeout, members)


def member_name(replica: int, attempt: int) -> str:
    """Return the name of a replica's attempt in quorums. TorchFT parses the trailing digits as the replica number."""
    return f"attempt_{attempt}_replica_{replica}"


def member_numbers(name: str) -> tuple[int, int]:
    """Return the replica and the attempt of a ``member_name``."""
    _, attempt, _, replica = name.split("_")
    return int(replica), int(attempt)


class QuorumPeers:
    """The members of the current quorum, and which of them have failed. All methods are thread-safe.

    Each attempt of a replica has its own name, so a late failure report cannot break a quorum with its successor.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._members: Sequence[str] = ()
        """Member names in rank order."""
        self._gone: set[str] = set()
        self._watchers: list[Callable[[], None]] = []

    def enter(self, members: Sequence[str]) -> None:
        """Record the members of a new quorum."""
        with self._lock:
            self._members, self._watchers = members, []

    def regions(self, replicas: int) -> list[list[int]]:
        """Group the ranks of the current quorum into regions of ``replicas`` consecutive replica numbers."""
        ranks: dict[int, list[int]] = {}
        with self._lock:
            for rank, member in enumerate(self._members):
                ranks.setdefault(member_numbers(member)[0] // replicas, []).append(rank)
        return [ranks[region] for region in sorted(ranks)]

    def gone(self, member: str) -> None:
        """Record that a replica's attempt has ended, and call the watchers if it is in the current quorum."""
        with self._lock:
            self._gone.add(member)
            watchers = self._watchers if member in self._members else []
        for watcher in list(watchers):
            watcher()

    @property
    def lost(self) -> bool:
        """Whether a member of the current quorum has failed."""
        with self._lock:
            return not self._gone.isdisjoint(self._members)

    def has_ended(self, replica: int, attempt: int) -> bool:
        """Return whether the end of a replica's attempt, or of a later one, has been reported."""
        with self._lock:
            return any(number == replica and ended >= attempt for number, ended in map(member_numbers, self._gone))

    def count_intact(self, quorums: Sequence[Sequence[str]]) -> int:
        """Return the number of these quorums of which no member has failed."""
        with self._lock:
            return sum(self._gone.isdisjoint(members) for members in quorums)

    def lost_within(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for a member of the current quorum to fail, and return whether one has."""
        reported = threading.Event()
        self.watch(reported.set)
        reported.wait(seconds)
        return self.lost

    def watch(self, watcher: Callable[[], None]) -> None:
        """Call ``watcher`` when a member of the current quorum fails, or immediately if one already has."""
        with self._lock:
            self._watchers.append(watcher)
        if self.lost:
            watcher()
