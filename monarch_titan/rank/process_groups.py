"""Process groups across replicas whose collectives abort as soon as a member is reported as failed.

TorchFT's groups notice a failed peer only when its connection breaks or the timeout expires. With a frozen process, an
unreachable host or NCCL, no connection breaks. The controller knows sooner and notifies all ranks of the other
replicas, through ``QuorumPeers``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist
import torchft
from torchft.process_group import ProcessGroup, create_store_client

from monarch_titan import upstream
from monarch_titan.control.data_interface import select_gloo_interface
from monarch_titan.control.events import MEMBER_LOST
from monarch_titan.float8.collectives import ByteTransport, GroupWire, PairWire
from monarch_titan.float8.regions import RegionTransport
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.rank.communicator import MILLISECOND, NcclCommunicator
from monarch_titan.rank.tensors import on_this_device
from monarch_titan.runtime import tasks

T = TypeVar("T")

GLOO_CONNECTIONS = 4
"""Gloo groups of a rank with a GPU. A group has one TCP connection to each peer, which cannot fill a fast link."""

SPLIT_BYTES = 2**20
"""Size from which a tensor is divided among them."""


class MemberLost(RuntimeError):
    """A replica of the quorum failed before or during a collective with it."""

    def __init__(self) -> None:
        super().__init__(MEMBER_LOST)


def _connect_unless_lost(
    members: QuorumPeers, timeout: timedelta, connect: Callable[[], T], discard: Callable[[T], None] | None = None
) -> T:
    """Run ``connect`` on a thread and return its result.

    Raises MemberLost if a member fails first, and RuntimeError after the timeout, which RCCL may ignore. The thread is
    then abandoned, and ``discard`` gets its result, if any.
    """
    result = tasks.start(on_this_device(connect), "connect")
    settled = threading.Event()
    result.add_done_callback(lambda _: settled.set())
    members.watch(settled.set)
    if settled.wait(timeout.total_seconds()) and not members.lost:
        return result.result()
    if discard is not None:
        result.add_done_callback(lambda _: result.exception() or discard(result.result()))
    if members.lost:
        raise MemberLost
    raise RuntimeError(f"no connection within fault_tolerance.process_group_timeout_ms ({timeout // MILLISECOND})")


class AbortableGloo(ProcessGroup):
    """A Gloo group that can be aborted. Gloo's own abort waits for the running collective.

    Aborting releases the waiting threads and abandons the collective, which ends when its connection does. The group
    and its buffers are kept until then, because the destructor would also block.

    Args:
        replicas_per_region: size of a region; 0 puts all replicas in one.
    """

    def __init__(self, timeout: timedelta, members: QuorumPeers, replicas_per_region: int = 0) -> None:
        super().__init__(0, 1)
        self._timeout = timeout
        self._members = members
        self._replicas_per_region = replicas_per_region
        self._groups: list[ProcessGroup] = []
        self._running: list[_Collective] = []
        self._abandoned: list[tuple[Any, list[_Collective]]] = []

    def configure(self, store_addr: str, *args: Any, **kwargs: Any) -> None:
        """Connect to the members of the current quorum. Raises MemberLost if one fails meanwhile."""
        self.abort()
        select_gloo_interface()
        count = 1 if upstream.accelerator() is None else GLOO_CONNECTIONS
        groups: list[ProcessGroup] = [torchft.ProcessGroupGloo(self._timeout) for _ in range(count)]

        def connect() -> None:
            for index, group in enumerate(groups):
                upstream.connect_group(group, f"{store_addr}/{index}", *args, **kwargs)

        _connect_unless_lost(self._members, self._timeout, connect)
        self._groups = groups

    def allreduce(self, tensors: list[torch.Tensor], opts: Any) -> _Collective:
        """Reduce in place. The returned work raises MemberLost if a member fails before it completes."""
        (tensor,) = tensors

        def start(groups: list[Any]) -> list[Any]:
            divided = tensor.nbytes >= SPLIT_BYTES and tensor.is_contiguous()
            chunks = tensor.view(-1).chunk(len(groups)) if divided else [tensor]
            return [group.allreduce([chunk], opts) for group, chunk in zip(groups, chunks, strict=False)]

        return self._watched(start)

    def run(self, exchange: Callable[[ByteTransport | RegionTransport], None]) -> _Collective:
        """Run a multi-message collective on a separate thread, which is abandoned if a member fails."""
        return self._watched(lambda groups: [_Exchange(exchange, self._wire(*groups))])

    def confirm(self, is_right: torch.Tensor) -> bool:
        """Return whether a boolean is true in all members. Raises if one has failed."""
        objections = (~is_right).float().reshape(1).cpu()
        self._watched(lambda groups: [groups[0].allreduce([objections], dist.AllreduceOptions())]).wait()
        return not objections

    def _wire(self, group: Any, *more: Any) -> ByteTransport | RegionTransport:
        rank = group.parent.rank()
        size = group.size()
        if self._replicas_per_region:
            regions = self._members.regions(self._replicas_per_region)
            if 1 < len(regions) < size:
                return RegionTransport(group, rank, regions)
        # Gloo's point-to-point messages support only CPU tensors.
        return PairWire(group, rank, size) if upstream.accelerator() is None else GroupWire(group, rank, size, more)

    def _watched(self, start: Callable[[list[Any]], list[Any]]) -> _Collective:
        if self._members.lost or not self._groups:
            raise MemberLost
        collective = _Collective(start(self._groups), self._members)
        self._running = [*(other for other in self._running if not other.over()), collective]
        self._members.watch(collective.settled.set)
        return collective

    def abort(self) -> None:
        """Drop the group without waiting for its running collectives."""
        self._abandoned = [(group, works) for group, works in self._abandoned if not all(w.over() for w in works)]
        running = [collective for collective in self._running if not collective.over()]
        if running:
            self._abandoned.append((self._groups, running))
        self._groups = []
        self._running = []

    def size(self) -> int:
        return self._groups[0].size() if self._groups else 1

    def getBackendName(self) -> str:  # noqa: N802
        return "monarch-titan-gloo"


class _Collective(dist.Work):
    """A collective that ends when all its work handles are done or its quorum has lost a member, whichever is first."""

    def __init__(self, works: list[Any], members: QuorumPeers) -> None:
        super().__init__()
        self._parts = works
        self._members = members
        self.settled = threading.Event()
        self._running = set(range(len(works)))
        for index, work in enumerate(works):
            work.get_future().add_done_callback(lambda _, index=index: self._end(index))

    def _end(self, index: int) -> None:
        self._running.discard(index)
        if not self._running:
            self.settled.set()

    def over(self) -> bool:
        return all(work.is_completed() for work in self._parts)

    def wait(self, timeout: timedelta | None = None) -> bool:
        self.settled.wait()
        if self._members.lost and not self.over():
            raise MemberLost
        return all(work.wait() for work in self._parts)

    def get_future(self) -> Any:
        futures = [work.get_future() for work in self._parts]
        return futures[0] if len(futures) == 1 else torch.futures.collect_all(futures)


class _Exchange:
    """The work handle of a collective that is written in Python and runs on a thread."""

    def __init__(
        self, exchange: Callable[[ByteTransport | RegionTransport], None], wire: ByteTransport | RegionTransport
    ) -> None:
        self._future: torch.futures.Future[Any] = torch.futures.Future()
        # Stored in the future, the error would form an uncollectable cycle, and its traceback holds all buffers.
        self._error: Exception | None = None

        def run() -> None:
            try:
                exchange(wire)
            except Exception as error:  # noqa: BLE001 (raised again in wait)
                self._error = error.with_traceback(None)
            self._future.set_result(None)

        threading.Thread(target=on_this_device(run), name="exchange", daemon=True).start()

    def is_completed(self) -> bool:
        return self._future.done()

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future

    def wait(self) -> bool:
        self._future.wait()
        if self._error is not None:
            raise self._error
        return True


class AbortableNCCL(ProcessGroup):
    """NCCL (RCCL on AMD), with a new ``NcclCommunicator`` for each quorum.

    Collectives are only queued on the current stream, and raise nothing: ``errored`` tells whether they have succeeded.
    """

    def __init__(self, timeout: timedelta, members: QuorumPeers) -> None:
        super().__init__(0, 1)
        self._timeout = timeout
        self._members = members
        self._communicator: NcclCommunicator | None = None
        self.on_wait: Callable[[], None] = lambda: None
        """For the communicators of later quorums."""

    def configure(
        self,
        store_addr: str,
        replica_id: str,
        rank: int,
        world_size: int,
        quorum_id: int | None = None,
        group_rank: int | None = None,
        group_world_size: int | None = None,
        global_ranks: list[int] | None = None,
    ) -> None:
        """Connect to the members of the current quorum. Raises MemberLost if one fails meanwhile."""
        self.abort()
        self._communicator = None
        timeout = self._timeout

        def connect() -> NcclCommunicator:
            store = create_store_client(store_addr, timeout)
            name = f"quorum_{quorum_id}_rank_{group_rank}"
            group = upstream.connect_nccl(store, rank, world_size, timeout=timeout, name=name, ranks=global_ranks or [])
            return NcclCommunicator(group, timeout, self.on_wait)

        with upstream.nonfatal_nccl_errors():  # not on the thread, which may be abandoned
            new = _connect_unless_lost(self._members, timeout, connect, lambda late: late.abort("abandoned"))
        self._members.watch(new.note_loss)
        _connect_unless_lost(self._members, timeout, new.open_connections, lambda _: new.abort("abandoned"))
        self._communicator = new

    def allreduce(self, tensors: list[torch.Tensor], opts: Any) -> dist.Work:
        """Reduce in place. The current stream waits for it, so the returned work is complete."""
        self.run(lambda communicator: communicator.all_reduce(tensors, opts).wait())
        return _Done()

    def run(self, exchange: Callable[[NcclCommunicator], object]) -> None:
        """Queue a multi-message collective. Raises MemberLost if the quorum was never connected."""
        if self._communicator is None:
            raise MemberLost
        self._members.watch(self._communicator.note_loss)
        self._communicator.run(exchange)

    def confirm(self, is_right: torch.Tensor) -> bool:
        """Return whether a boolean is true in all members. The answer counts only if ``errored`` finds no error.

        Only members without an error join this sum. An aborted kernel still signals each of its steps. A peer on NVLink
        or shared memory takes the stale bytes for data, and ends without an error.
        """
        objections = (~is_right).float().reshape(1)
        if self._communicator is not None and self.errored() is None:
            self._communicator.run(lambda wire: wire.all_reduce([objections], dist.AllreduceOptions()).wait())
        return not objections

    def errored(self) -> Exception | None:
        """Wait for the exchanges of the current stream, and return any error: MemberLost if a member has failed."""
        if self._communicator is not None and self._communicator.is_busy():
            torch.accelerator.current_stream().synchronize()
        if self._communicator is None or not self._communicator.failure:
            return None
        return MemberLost() if self._members.lost else RuntimeError(self._communicator.failure)

    def abort(self) -> None:
        """End all collectives. This closes the connections, which the peers' NCCL notices."""
        if self._communicator is not None:
            self._communicator.abort("aborted")

    def size(self) -> int:
        return 1 if self._communicator is None else self._communicator.size

    def getBackendName(self) -> str:  # noqa: N802
        return "monarch-titan-nccl"


class _Done(dist.Work):
    """The work handle of a collective that needs no further wait."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(None)
        return future


def backend_of(config: FaultTolerance, *, on_gpus: bool) -> str:
    """Return the backend between replicas, given whether the exchanged buffers are on CUDA or ROCm GPUs."""
    if config.process_group != "auto":
        return config.process_group
    return "nccl" if on_gpus and not config.replicas_per_region else "gloo"


def process_group(
    config: FaultTolerance, members: QuorumPeers, *, offloaded: bool = False
) -> AbortableGloo | AbortableNCCL:
    """Return the group across replicas, which is empty until the first quorum configures it.

    Args:
        offloaded: whether the parameters, and thus the exchanged buffers, are in CPU memory.
    """
    timeout = timedelta(milliseconds=config.process_group_timeout_ms)
    if backend_of(config, on_gpus=upstream.accelerator() == "cuda" and not offloaded) == "gloo":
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
        self._last_ended: dict[int, int] = {}
        """Replica -> its last attempt that has ended. Earlier attempts have ended too, even without a report: a new
        process is told only of the last one, but the lighthouse may still have the request of one before."""
        self._watchers: list[Callable[[], None]] = []
        self.abandoned = False
        """Whether all peers count as failed, and this replica joins no further quorum."""

    def enter(self, members: Sequence[str]) -> None:
        """Record the members of a new quorum."""
        with self._lock:
            self._members = members
            self._watchers = []

    def regions(self, replicas: int) -> list[list[int]]:
        """Group the ranks of the current quorum into regions of ``replicas`` consecutive replica numbers."""
        ranks: dict[int, list[int]] = {}
        with self._lock:
            for rank, member in enumerate(self._members):
                ranks.setdefault(member_numbers(member)[0] // replicas, []).append(rank)
        return [ranks[region] for region in sorted(ranks)]

    def gone(self, member: str) -> None:
        """Record that a replica's attempt has ended, and call the watchers if the quorum has lost a member."""
        replica, attempt = member_numbers(member)
        with self._lock:
            self._last_ended[replica] = max(attempt, self._last_ended.get(replica, attempt))
            watchers = self._watchers if self._any_has_ended(self._members) else []
        for watcher in list(watchers):
            watcher()

    def abandon(self) -> None:
        """Give up all peers for good, because no controller is left to report their failures."""
        with self._lock:
            self.abandoned = True
            watchers = list(self._watchers)
        for watcher in watchers:
            watcher()

    @property
    def lost(self) -> bool:
        """Whether a member of the current quorum has failed."""
        with self._lock:
            return self.abandoned or self._any_has_ended(self._members)

    def has_ended(self, replica: int, attempt: int) -> bool:
        """Return whether the end of a replica's attempt, or of a later one, has been reported."""
        with self._lock:
            return self.abandoned or self._any_has_ended([member_name(replica, attempt)])

    def _any_has_ended(self, members: Sequence[str]) -> bool:
        return any(attempt <= self._last_ended.get(replica, -1) for replica, attempt in map(member_numbers, members))

    def count_intact(self, quorums: Sequence[Sequence[str]]) -> int:
        """Return the number of these quorums of which no member has failed."""
        with self._lock:
            return sum(not self._any_has_ended(members) for members in quorums)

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
