"""Process groups across replicas whose collectives end as soon as somebody says that a member is gone.

TorchFT's groups notice a dead peer when its connection breaks, or else when the timeout is over: a frozen process, a
host without network and NCCL give no sign. The controller knows earlier, and tells all ranks of all other replicas.

Who is in the present quorum, and who of them is gone.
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
from monarch_titan.float8.collectives import GroupWire, PairWire, Wire
from monarch_titan.float8.regions import Regions
from monarch_titan.options.sections import FaultTolerance

T = TypeVar("T")


class MemberLost(RuntimeError):
    """A replica of the quorum failed before or during a collective with it."""

    def __init__(self) -> None:
        super().__init__("a replica of the quorum failed")


def _unless_lost(members: QuorumPeers, connect: Callable[[], T]) -> T:
    """What a call returns that connects with the quorum.

    Raises MemberLost when a member is gone first; the call is then left to itself.
    """
    result: Future[T] = Future()
    settled = threading.Event()
    device = torch.accelerator.current_device_index() if torch.accelerator.is_available() else None

    def run() -> None:
        try:
            if device is not None:
                torch.accelerator.set_device_index(device)  # each thread has its own, the first at first
            result.set_result(connect())
        except Exception as error:  # noqa: BLE001 (raised where it is waited for)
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
    """Gloo, whose own abort does not end a collective but waits for it.

    Whoever waits is released, and what runs is left to itself: it ends when the connection does. Until then the group
    and its buffers are kept, because the destructor would wait, too.

    Args:
        replicas_per_region: how many replicas are near each other; 0 for all.
    """

    def __init__(self, timeout: timedelta, members: QuorumPeers, replicas_per_region: int = 0) -> None:
        super().__init__(0, 1)
        self._timeout, self._members, self._replicas_per_region = timeout, members, replicas_per_region
        self._group: ProcessGroup | None = None
        self._running: list[_Collective] = []
        self._abandoned: list[tuple[Any, list[_Collective]]] = []

    def configure(self, *args: Any, **kwargs: Any) -> None:
        """Connect with the members of the present quorum. Raises MemberLost when one is gone meanwhile."""
        self.abort()
        group = torchft.ProcessGroupGloo(self._timeout)
        _unless_lost(self._members, lambda: group.configure(*args, **kwargs))
        self._group = group

    def allreduce(self, tensors: list[torch.Tensor], opts: Any) -> _Collective:
        """Reduce in place. Its work raises MemberLost when a member is gone before it is done."""
        return self._watched(lambda group: group.allreduce(tensors, opts))

    def run(self, exchange: Callable[[Wire | Regions], None]) -> _Collective:
        """Run a collective of many messages on a thread of its own, which is left to itself when a member is gone."""
        return self._watched(lambda group: _Exchange(exchange, self._wire(group, group.parent.rank(), group.size())))

    def _wire(self, group: Any, rank: int, size: int) -> Wire | Regions:
        if self._replicas_per_region:
            regions = self._members.regions(self._replicas_per_region)
            if 1 < len(regions) < size:
                return Regions(group, rank, regions)
        # Gloo's messages between two ranks take only what is in the CPU's memory.
        return PairWire(group, rank, size) if upstream.accelerator() is None else GroupWire(group, rank, size)

    def _watched(self, start: Callable[[Any], Any]) -> _Collective:
        if self._members.lost or self._group is None:
            raise MemberLost
        collective = _Collective(start(self._group), self._members)
        self._running = [*(other for other in self._running if not other.over()), collective]
        self._members.watch(collective.settled.set)
        return collective

    def abort(self) -> None:
        """Let go of the group without waiting for what still runs in it."""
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
    """The work of a collective that is Python, on a thread."""

    def __init__(self, exchange: Callable[[Wire | Regions], None], wire: Wire | Regions) -> None:
        self._future: torch.futures.Future[Any] = torch.futures.Future()
        # Not in the future: with its traceback, which holds all buffers, it would hold itself for ever there.
        self._error: Exception | None = None

        def run() -> None:
            try:
                exchange(wire)
            except Exception as error:  # noqa: BLE001 (told to whoever waits)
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
        upstream.end_timers_with_what_they_time()
        super().__init__(timeout)
        self._members = members
        self._present: threading.Thread | None = None
        """What connects, or has connected, with the present quorum."""

    def configure(self, *args: Any, **kwargs: Any) -> None:
        """Connect with the members of the present quorum. Raises MemberLost when one is gone meanwhile."""
        connect = super().configure

        def be_present_and_connect() -> None:
            self._present = threading.current_thread()
            connect(*args, **kwargs)

        _unless_lost(self._members, be_present_and_connect)

    def _create_pg(self, store: Any, rank: int, world_size: int) -> Any:
        with upstream.errors_are_ours():
            group = super()._create_pg(store, rank, world_size)
        if self._present is not threading.current_thread():
            raise MemberLost  # it was left to itself, and must not take the place of its successor's
        return group

    def allreduce(self, tensors: list[Any], opts: Any) -> Any:
        begun: list[Any] = []
        self._members.watch(lambda: None if begun and begun[0].is_completed() else self.abort())
        begun.append(super().allreduce(tensors, opts))
        return begun[0]

    def run(self, exchange: Callable[[Wire], None]) -> None:
        """Put a collective of many messages on the stream; an abort shows in ``errored``, as for the others."""
        over: list[torch.Event] = []
        self._members.watch(lambda: None if over and over[0].query() else self.abort())
        exchange(GroupWire(self, self.parent.rank(), self.size()))
        end = torch.Event(enable_timing=False)
        end.record()
        over.append(end)

    def errored(self) -> Exception | None:
        """What is wrong with the group; of one that was aborted for a lost member, that."""
        error = super().errored()
        return MemberLost() if error is not None and self._members.lost else error


def process_group(
    config: FaultTolerance, members: QuorumPeers, *, offloaded: bool = False
) -> AbortableGloo | AbortableNCCL:
    """The group across replicas, empty until the first quorum configures it.

    Args:
        offloaded: whether parameters, and with them what is exchanged, are in the host's memory.
    """
    backend, timeout = config.process_group, timedelta(milliseconds=config.process_group_timeout_ms)
    if backend == "auto":
        through_host = upstream.accelerator() is None or offloaded or config.replicas_per_region > 0
        backend = "gloo" if through_host or upstream.nccl_is_rewritten() else "nccl"
    if backend == "gloo":
        return AbortableGloo(timeout, members, config.replicas_per_region)
    return AbortableNCCL(timeout, members)


def member_name(replica: int, attempt: int) -> str:
    """What a replica's attempt is called in quorums. TorchFT reads the replica out of the digits at its end."""
    return f"attempt_{attempt}_replica_{replica}"


class QuorumPeers:
    """The replicas of the present quorum, and word of those that are gone. All methods are for any thread.

    Each attempt of a replica has a name, so that late word of a dead one cannot break a quorum with its successor.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._members: Sequence[str] = ()
        """By their ranks."""
        self._gone: set[str] = set()
        self._watchers: list[Callable[[], None]] = []

    def enter(self, members: Sequence[str]) -> None:
        """A new quorum has formed."""
        with self._lock:
            self._members, self._watchers = members, []

    def regions(self, replicas: int) -> list[list[int]]:
        """The ranks of the present quorum by region, of which each has so many replicas with neighbouring numbers."""
        found: dict[int, list[int]] = {}
        with self._lock:
            for rank, member in enumerate(self._members):
                found.setdefault(int(member.rpartition("_")[2]) // replicas, []).append(rank)
        return [found[region] for region in sorted(found)]

    def gone(self, member: str) -> None:
        """A replica's attempt is over."""
        with self._lock:
            self._gone.add(member)
            watchers = self._watchers if member in self._members else []
        for watcher in list(watchers):
            watcher()

    @property
    def lost(self) -> bool:
        """Whether a member of the present quorum is gone."""
        with self._lock:
            return not self._gone.isdisjoint(self._members)

    def lost_within(self, seconds: float) -> bool:
        """Whether a member of the present quorum is gone; returns as soon as one is."""
        told = threading.Event()
        self.watch(told.set)
        told.wait(seconds)
        return self.lost

    def watch(self, watcher: Callable[[], None]) -> None:
        """Call ``watcher`` when a member of the present quorum is gone; at once if one is."""
        with self._lock:
            self._watchers.append(watcher)
        if self.lost:
            watcher()
