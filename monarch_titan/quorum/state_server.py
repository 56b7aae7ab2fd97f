"""A rank's server for its peers: it tells its status, takes snapshots on request, and offers them over RDMA.

It is also TorchFT's transport for healing in a quorum. TorchFT 0.2's own transport advertises the host's local name,
sends requests through the user's proxy, blocks the training thread while a peer reads, never frees its snapshot, has no
checksums and unpickles whatever it is sent.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import secrets
import select
from collections.abc import Callable, Generator, Hashable, Mapping
from concurrent.futures import wait
from datetime import timedelta
from typing import Any, TypeAlias

import torch
from torchft.checkpointing.transport import CheckpointTransport

from monarch_titan import upstream
from monarch_titan.control.data_interface import data_address
from monarch_titan.control.in_memory_checkpoint_rules import StoreAddress
from monarch_titan.errors import one_line
from monarch_titan.quorum.peer_status import PeerStatus, WindowActivity
from monarch_titan.quorum.snapshot_requests import SnapshotOrder, SnapshotRequests
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.runtime.timeouts import PEER_STATUS_SECONDS, RDMA_PIECE_SECONDS
from monarch_titan.snapshots.connection import MessageConnection, PeerRefused, ThreadedServer, connect, listening_socket
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store import SnapshotLabel
from monarch_titan.snapshots.store_client import ReceivedSnapshot, SnapshotPlace

MANAGER = "manager"
"""Name of the part with the state of TorchFT's manager."""

StandIns: TypeAlias = Callable[[], Mapping[Hashable, torch.Tensor]]
"""Returns ``equal`` for a quorum's snapshot: tensors to send in place of those that healing peers discard."""

POLL_SECONDS = 0.05


class StateServer(CheckpointTransport[Any]):
    """Serves this rank's state to healing peers, and fetches theirs.

    Args:
        hostname: the name under which peers reach this host. With the loopback address, other hosts cannot connect.
        timeout: the longest silence of a peer. A whole transfer may take longer.
        at_end: returns whether the run's last step has begun.
    """

    def __init__(
        self, writer: SnapshotWriter, hostname: str, timeout: timedelta, at_end: Callable[[], bool] = lambda: False
    ) -> None:
        self.writer = writer
        self._slots = writer.slots
        self._hostname = hostname
        self._timeout = timeout.total_seconds()
        self.board = SnapshotRequests(self._slots.release, at_end)
        self.quorum_id = 0
        """The quorum whose members now heal from each other."""
        self._stand_ins: StandIns = dict
        self.transport = ""
        """The way by which the last quorum's state has arrived."""
        self._served = contextlib.ExitStack()
        self._received = contextlib.ExitStack()
        self._name = secrets.token_hex(8)  # after a restart, another rank may listen on the same port
        verbs = {"status": self._status, "step": self._before_step, "quorum": self._in_quorum, "rdma": self._offer}
        checked = {verb: functools.partial(self._answer, answer) for verb, answer in verbs.items()}
        self._server = ThreadedServer(listening_socket(hostname), self._slots.secret, checked)
        self.address = f"{hostname} {self._server.port} {self._name}"

    # Serving ---------------------------------------------------------------------------------------------------------

    def _answer(self, answer: Callable[..., None], connection: MessageConnection, name: str, **arguments: Any) -> None:
        if name != self._name:
            raise PeerRefused("another rank has this address now")
        answer(connection, **arguments)

    def _status(self, connection: MessageConnection) -> None:
        status = self.board.status()
        connection.send(status=status and dataclasses.asdict(status) | {"address": self.metadata()})

    def _before_step(self, connection: MessageConnection, number: int) -> None:
        with self.board.before_step(number) as order:
            self._hand_over(connection, order, lambda: not order.started and self.board.at_end())

    def _in_quorum(self, connection: MessageConnection, number: int) -> None:
        with self.board.in_quorum(number) as order:
            self._hand_over(connection, order, lambda: False)

    def _hand_over(self, connection: MessageConnection, order: SnapshotOrder, hopeless: Callable[[], bool]) -> None:
        """Send the place of a snapshot once it is written, and keep it until the peer closes the connection."""
        closed = select.poll()
        closed.register(connection.stream, select.POLLIN)
        while not wait([order.label], POLL_SECONDS).done:
            if closed.poll(0) or hopeless():
                raise PeerRefused("the peer trains no further step")
        if (error := order.label.exception()) is not None:
            raise PeerRefused(one_line(error))
        connection.send(store=self._slots.address(), replica=self._slots.replica, label=order.label.result())
        connection.allow_silence()
        connection.receive()

    def _offer(self, connection: MessageConnection, replica: int, label: list[Any]) -> None:
        if self._slots.rdma is None:
            raise PeerRefused("the source cannot use RDMA")
        with self._slots.mapped(replica, SnapshotLabel(*label)) as memory:
            self._slots.rdma.offer(connection, memory)

    # Asking a peer ---------------------------------------------------------------------------------------------------

    def _request(
        self, address: str, verb: str, timeout: float, **arguments: Any
    ) -> tuple[MessageConnection, dict[str, Any]]:
        """Return the open connection to a peer's server, and its reply within ``timeout`` seconds."""
        host, port, name = address.split()
        with contextlib.ExitStack() as on_error:
            connection = connect(StoreAddress(host, int(port)), self._slots.secret, min(timeout, self._timeout))
            on_error.enter_context(connection).stream.settimeout(timeout)
            connection.send(verb=verb, name=name, **arguments)
            reply = connection.receive()
            on_error.pop_all()
        return connection, reply

    def status_of(self, address: str) -> PeerStatus | None:
        """Return a peer's status, or None if it has no state. Raises OSError if it does not answer."""
        connection, reply = self._request(address, "status", PEER_STATUS_SECONDS)
        with connection:
            return (fields := reply["status"]) and PeerStatus(
                **fields | {"activity": WindowActivity(fields["activity"])}
            )

    def read(
        self, place: SnapshotPlace, wanted: Callable[[str], bool], address: str | None
    ) -> contextlib.AbstractContextManager[ReceivedSnapshot]:
        """Read parts of a peer's snapshot. The rank at ``address`` may offer it over RDMA. Raises OSError."""

        def ask() -> MessageConnection:
            assert address is not None
            return self._request(address, "rdma", RDMA_PIECE_SECONDS, replica=place.replica, label=place.label)[0]

        offer = None if address is None else (address, ask)
        return self._slots.read(self._slots.nearest(place), wanted, offer=offer, timeout=self._timeout)

    @contextlib.contextmanager
    def order(self, address: str, verb: str, number: int, wait_seconds: float) -> Generator[ReceivedSnapshot]:
        """Order a snapshot from the peer at ``address``, and yield it. Raises OSError.

        With the verb "step", the peer takes it before inner step ``number``; with "quorum", in the quorum with that id.
        """
        connection, reply = self._request(address, verb, wait_seconds, number=number)
        place = SnapshotPlace(
            store=StoreAddress(*reply["store"]), replica=reply["replica"], label=SnapshotLabel(*reply["label"])
        )
        with connection, self.read(place, lambda _: True, address) as received:
            connection.stream.close()
            yield received

    # TorchFT's transport ---------------------------------------------------------------------------------------------

    def metadata(self) -> str:
        """Return the address of this server on the data network."""
        return f"{data_address(self._hostname)} {self._server.port} {self._name}"

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        """Write a state to a slot, and keep it until all of ``dst_ranks`` have read it, or ``disallow_checkpoint``."""
        self.disallow_checkpoint()
        if upstream.accelerator() is not None:
            torch.accelerator.synchronize()  # this is not the training thread
        order = self._served.enter_context(self.board.serving(self.quorum_id, len(dst_ranks)))
        written = self.writer.start(Snapshot(state_dict["user"] | {MANAGER: state_dict["torchft"]}, self._stand_ins()))
        order.fulfil(written)
        written.result()

    def disallow_checkpoint(self) -> None:
        """Stop keeping the state for this quorum's healers."""
        self._served.close()

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        """Return a peer's state, which is valid within ``quorum``. Raises OSError if the peer fails or times out."""
        self.writer.finish()  # the state is about to change
        received = self._received.enter_context(self.order(metadata, "quorum", self.quorum_id, timeout.total_seconds()))
        self.transport = received.transport
        return {"user": received.parts, "torchft": received.parts[MANAGER]}

    def quorum(self, stand_ins: StandIns = dict) -> contextlib.ExitStack:
        """Enclose a quorum, in which TorchFT may send this rank's state, or receive and load a peer's."""
        self._stand_ins = stand_ins
        return self._received

    def note_formed(self, quorum_id: int) -> None:
        """Note that a quorum has formed, which no further peer can join."""
        self.quorum_id = quorum_id
        self.board.update(activity=WindowActivity.EXCHANGING)

    def shutdown(self, wait: bool = True) -> None:
        """Stop the server."""
        self._server.close()
