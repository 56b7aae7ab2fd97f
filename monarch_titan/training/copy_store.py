"""The store that keeps copies of the ranks' states in a host's memory. Importing this module does not load torch.

It runs in a process that outlives the trainers: the host agent, or the controller of a local run. A copy is an
anonymous file (memfd), which the kernel frees however the run ends. Ranks on this host get its descriptor over a Unix
socket. Ranks on other hosts send and fetch its bytes over TCP, with a checksum and the store's secret.

A connection carries one request in JSON. A slot loses its label when writing starts and gets the new label when
writing has finished, so a partial copy is never found.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import os
import secrets
import socket
import threading
from collections.abc import Callable, Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from monarch_titan.control.copies import MEMORY_SHARE, StoreAddress
from monarch_titan.control.timeouts import COPY_CONNECT_SECONDS, COPY_SILENCE_SECONDS
from monarch_titan.training.sockets import listening_socket
from monarch_titan.training.state.host_memory import available_bytes

PIECE_BYTES = 2**20
"""Size of one read or write, and the maximum size of a request."""


class Label(NamedTuple):
    """The identity of a complete copy. All ranks' copies of a step have the same label."""

    step: int
    outer_step: int
    lineage: str
    writer: str
    """Random id of the attempt that wrote the copy."""
    slot: int


class NoRoom(OSError):
    """The host has too little memory for the copies."""


@dataclass(slots=True)
class _Slot:
    descriptor: int
    label: Label | None = None


class Connection:
    """One end of a connection to a store. All methods raise OSError."""

    def __init__(self, stream: socket.socket) -> None:
        self.stream = stream
        stream.settimeout(COPY_SILENCE_SECONDS)

    def send(self, **message: Any) -> None:
        body = json.dumps(message).encode()
        self.stream.sendall(len(body).to_bytes(4) + body)

    def receive(self) -> dict[str, Any]:
        if (size := int.from_bytes(self._read(4))) > PIECE_BYTES:
            raise ConnectionError("the other end uses another protocol")
        message = json.loads(self._read(size))
        if "no_room" in message:
            raise NoRoom(message["no_room"])
        return message

    def send_descriptor(self, descriptor: int) -> None:
        socket.send_fds(self.stream, [b"."], [descriptor])

    def receive_descriptor(self) -> int:
        if not (descriptors := socket.recv_fds(self.stream, 1, 1)[1]):
            raise ConnectionError("the store sent no file")
        os.set_inheritable(descriptors[0], False)
        return descriptors[0]

    def send_bytes(self, descriptor: int, size: int) -> None:
        """Send the start of a file, followed by its checksum."""
        checksum = xxhash.xxh3_64()
        for start in range(0, size, PIECE_BYTES):
            checksum.update(piece := os.pread(descriptor, min(PIECE_BYTES, size - start), start))
            self.stream.sendall(piece)
        self.stream.sendall(checksum.digest())

    def receive_bytes(self, descriptor: int, size: int) -> None:
        """Write the bytes of ``send_bytes`` to a file."""
        checksum = xxhash.xxh3_64()
        for start in range(0, size, PIECE_BYTES):
            checksum.update(piece := self._read(min(PIECE_BYTES, size - start)))
            if os.pwrite(descriptor, piece, start) < len(piece):
                raise OSError("the copy was written only in part")
        if self._read(checksum.digest_size) != checksum.digest():
            raise ConnectionError("the copy was corrupted in transit")

    def _read(self, size: int) -> bytearray:
        rest = memoryview(data := bytearray(size))
        while rest:
            if not (count := self.stream.recv_into(rest)):
                raise ConnectionError("the connection was closed")
            rest = rest[count:]
        return data


def socket_path(folder: str) -> str:
    """Return the path of the store's Unix socket in a run's socket folder."""
    return f"{folder}/copies"


@contextlib.contextmanager
def request(store: StoreAddress | str, verb: str, **arguments: Any) -> Generator[tuple[Connection, dict[str, Any]]]:
    """Send a request to a store's address or Unix socket. Yields the connection and the reply; raises OSError."""
    local = isinstance(store, str)
    with (
        socket.socket(socket.AF_UNIX) if local else socket.create_connection(store[:2], COPY_CONNECT_SECONDS) as stream
    ):
        connection = Connection(stream)
        if local:
            stream.connect(store)
        connection.send(verb=verb, secret="" if local else store.secret, **arguments)
        yield connection, connection.receive()


class CopyStore:
    """Keeps copies until it is closed or the process ends.

    Args:
        folder: the run's socket folder, which only its user can enter.
        shared: whether several replicas train on this host at once.
        available: returns the bytes of memory that are still free.
    """

    def __init__(self, folder: str, *, shared: bool, available: Callable[[], int] = available_bytes) -> None:
        self.path, self._shared, self._available = socket_path(folder), shared, available
        self._slots: dict[tuple[int, int, int], _Slot] = {}
        """(replica, rank, slot) -> its file."""
        self._lock = threading.Lock()
        self._secret = secrets.token_urlsafe(24)
        self._listeners: list[socket.socket] = []
        self._port = 0
        self._listen(socket.create_server(self.path, family=socket.AF_UNIX, backlog=socket.SOMAXCONN))

    def close(self) -> None:
        """Stop serving and free all copies."""
        with self._lock:
            while self._listeners:
                with self._listeners.pop() as listener:
                    listener.shutdown(socket.SHUT_RDWR)  # wakes the thread in accept()
            while self._slots:
                os.close(self._slots.popitem()[1].descriptor)
        Path(self.path).unlink(missing_ok=True)

    def free(self, replica: int) -> None:
        """Free all copies of a replica."""
        with self._lock:
            for key in [key for key in self._slots if key[0] == replica]:
                os.close(self._slots.pop(key).descriptor)

    def _listen(self, listener: socket.socket) -> None:
        def accept() -> None:
            while listener in self._listeners:
                with contextlib.suppress(OSError):
                    threading.Thread(target=self._answer, args=listener.accept()[:1], daemon=True).start()

        self._listeners.append(listener)
        threading.Thread(target=accept, name="copy store", daemon=True).start()

    def _answer(self, stream: socket.socket) -> None:
        """Serve one request. A failure closes the connection, which the rank reports."""
        verbs: dict[str, Callable[..., None]]
        verbs = {"keep": self._keep, "labels": self._labels, "write": self._write, "read": self._read}
        with stream, contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            connection = Connection(stream)
            message = dict(connection.receive())
            if hmac.compare_digest(message.pop("secret"), self._secret) or stream.family == socket.AF_UNIX:
                try:
                    verbs[message.pop("verb")](connection, **message)
                except NoRoom as error:
                    connection.send(no_room=str(error))

    def _keep(self, connection: Connection, replica: int, ranks: list[int], host: str) -> None:
        """Free the copies that do not belong on this host any more, and reply with the store's address."""
        with self._lock:
            for key in list(self._slots):
                if not (key[1] in ranks if key[0] == replica else self._shared):
                    os.close(self._slots.pop(key).descriptor)
            if not self._port:
                self._listen(listener := listening_socket(host))
                self._port = listener.getsockname()[1]
        connection.send(host=host, port=self._port, secret=self._secret)

    def _labels(self, connection: Connection, replica: int, rank: int) -> None:
        with self._lock:
            labels = [slot.label for key, slot in self._slots.items() if key[:2] == (replica, rank) and slot.label]
        connection.send(labels=labels)

    def _write(self, connection: Connection, replica: int, rank: int, label: list[Any], size: int) -> None:
        with self._lock:
            slot = self._reserve((replica, rank, Label(*label).slot), size)
            descriptor = os.dup(slot.descriptor)
        with closing_descriptor(descriptor):
            connection.send()
            if connection.stream.family == socket.AF_UNIX:
                connection.send_descriptor(descriptor)
                connection.stream.settimeout(None)  # the kernel closes the connection if the rank dies
                connection.receive()
            else:
                connection.receive_bytes(descriptor, size)
        slot.label = Label(*label)
        connection.send()

    def _reserve(self, key: tuple[int, int, int], size: int) -> _Slot:
        """Return a slot of at least ``size`` bytes, without a label. Raises NoRoom."""
        if key in self._slots and self._slots[key].label is None:
            os.close(self._slots.pop(key).descriptor)  # its last writer may still be writing
        if key not in self._slots:
            self._slots[key] = _Slot(os.memfd_create("monarch-titan copy"))
        slot = self._slots[key]
        if (growth := size - os.fstat(slot.descriptor).st_size) > 0:
            files = [os.fstat(each.descriptor) for each in self._slots.values()]
            needed = growth + sum(file.st_size for file in files)
            free = self._available() + sum(512 * file.st_blocks for file in files)
            if needed > MEMORY_SHARE * free:
                raise NoRoom(
                    f"they need at least {needed / 2**30:,.2f} GiB on {socket.gethostname()}, more than "
                    f"{MEMORY_SHARE:.0%} of its free {free / 2**30:,.2f} GiB"
                )
            os.ftruncate(slot.descriptor, size)
        slot.label = None
        return slot

    def _read(self, connection: Connection, replica: int, rank: int, label: list[Any]) -> None:
        wanted = Label(*label)
        with self._lock:
            slot = self._slots[replica, rank, wanted.slot]
            descriptor = os.dup(slot.descriptor)
        with closing_descriptor(descriptor):
            connection.send(size=(size := os.fstat(descriptor).st_size))
            if connection.stream.family == socket.AF_UNIX:
                connection.send_descriptor(descriptor)
            else:
                connection.send_bytes(descriptor, size)
        connection.send(intact=slot.label == wanted)


@contextlib.contextmanager
def closing_descriptor(descriptor: int) -> Generator[int]:
    """Yield a file descriptor and close it afterwards."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)
