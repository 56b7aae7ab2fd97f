"""Signed connections, and the server that answers requests on them. Importing this module does not load torch.

Both ends send a random number, and derive a key from the two numbers and a secret. Each message then carries
an HMAC of its direction, its position and its contents. So the secret is never sent, and a recorded message is
worthless. Unix sockets use an empty secret: only the run's user can enter their folder.
"""

from __future__ import annotations

import contextlib
import hmac
import itertools
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Self, TypeAlias

from monarch_titan import upstream
from monarch_titan.control.in_memory_checkpoint_rules import StoreAddress
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import COPY_CONNECT_SECONDS, COPY_SILENCE_SECONDS

NONCE_BYTES = 16
LENGTH_BYTES = 8
SIGNATURE_BYTES = 32

Verb: TypeAlias = Callable[..., None]


class PeerRefused(OSError):
    """The other end cannot do what was asked. The message says why."""


class MessageConnection:
    """One end of a connection. All methods raise OSError."""

    def __init__(self, stream: socket.socket, secret: str, *, serves: bool) -> None:
        self.stream = stream
        self.is_local = stream.family == socket.AF_UNIX
        self._serves = serves
        if not self.is_local:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        stream.sendall(own := secrets.token_bytes(NONCE_BYTES))
        other = bytes(self._read(NONCE_BYTES))
        self._key = hmac.digest(
            b"" if self.is_local else secret.encode(), own + other if serves else other + own, "sha256"
        )
        self._sent = itertools.count()
        self._received = itertools.count()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stream.close()

    def send(self, **message: Any) -> None:
        """Send values that JSON can hold."""
        self.send_signed(json.dumps(message).encode())

    def receive(self) -> dict[str, Any]:
        """Return the values of ``send``. Raises PeerRefused if they are a refusal."""
        message = json.loads(self.receive_signed())
        if "refused" in message:
            raise PeerRefused(message["refused"])
        return message

    def send_signed(self, body: bytes) -> None:
        """Send bytes. Their length has its own signature, so that a stranger cannot make the receiver allocate."""
        length = len(body).to_bytes(LENGTH_BYTES)
        head, tail = (self._signature(each, self._serves, next(self._sent)) for each in (length, body))
        self.stream.sendall(b"".join((length, head, body, tail)))

    def receive_signed(self) -> bytes:
        """Return the bytes of ``send_signed`` once their signature is checked."""
        return self._read_signed(int.from_bytes(self._read_signed(LENGTH_BYTES)))

    def allow_silence(self) -> None:
        """Wait for the other end without a limit, for as long as its host answers the kernel's probes."""
        self.stream.settimeout(None)
        if not self.is_local:
            self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, True)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                self.stream.setsockopt(socket.IPPROTO_TCP, option, int(COPY_SILENCE_SECONDS / 3))

    def send_descriptor(self, descriptor: int) -> None:
        socket.send_fds(self.stream, [b"."], [descriptor])

    def receive_descriptor(self) -> int:
        if not (descriptors := socket.recv_fds(self.stream, 1, 1)[1]):
            raise ConnectionError("the store sent no file")
        os.set_inheritable(descriptors[0], False)
        return descriptors[0]

    def fill(self, target: memoryview) -> None:
        """Receive unsigned bytes until ``target`` is full."""
        while target:
            if not (count := self.stream.recv_into(target)):
                raise ConnectionError("the connection was closed")
            target = target[count:]

    def _signature(self, data: bytes, from_server: bool, number: int) -> bytes:
        signature = hmac.new(self._key, bytes([from_server]) + number.to_bytes(8), "sha256")
        signature.update(data)
        return signature.digest()

    def _read_signed(self, size: int) -> bytes:
        data = bytes(self._read(size))
        expected = self._signature(data, not self._serves, next(self._received))
        if not hmac.compare_digest(self._read(SIGNATURE_BYTES), expected):
            raise ConnectionError("a message is not signed with the run's secret")
        return data

    def _read(self, size: int) -> bytearray:
        self.fill(memoryview(data := bytearray(size)))
        return data


def connect(
    address: StoreAddress | str, secret: str = "", timeout: float | None = COPY_SILENCE_SECONDS
) -> MessageConnection:
    """Connect to a TCP address or a Unix socket. Raises OSError.

    ``timeout`` limits each silence over TCP. On a Unix socket, the kernel reports the server's death, and a silent
    server is only suspended, as the controller of a local run is after Ctrl-Z.
    """
    local = isinstance(address, str)
    with contextlib.ExitStack() as on_error:
        stream = socket.socket(socket.AF_UNIX) if local else socket.create_connection(address, COPY_CONNECT_SECONDS)
        on_error.enter_context(stream).settimeout(None if local else timeout)
        if local:
            stream.connect(address)
        connection = MessageConnection(stream, secret, serves=False)
        on_error.pop_all()
    return connection


async def stream_to_host(path: str, verb: str, **arguments: Any) -> socket.socket:
    """Send a request to this host's server. Return the socket, for an event loop's ``sock_`` methods."""

    def request() -> socket.socket:
        connection = connect(path)
        connection.send(verb=verb, **arguments)
        connection.stream.setblocking(False)
        return connection.stream

    return await run_in_thread(request)


def socket_path(folder: str) -> str:
    """Return the path of the Unix socket of a host's server, given the run's socket folder there."""
    return f"{folder}/host"


class ThreadedServer:
    """Answers each connection on its own thread, so that no request waits for another.

    Args:
        verbs: the first message names one, which is called with the connection and the message's other values.
        timeout: limits each silence of a client on another host. The default is ``COPY_SILENCE_SECONDS``.
    """

    def __init__(
        self, listener: socket.socket, secret: str, verbs: Mapping[str, Verb], timeout: float | None = None
    ) -> None:
        self._listener = listener
        self.secret = secret
        self._verbs = verbs
        self._timeout = timeout
        self._closed = False
        self.port = 0 if listener.family == socket.AF_UNIX else listener.getsockname()[1]
        threading.Thread(target=self._accept, name="server", daemon=True).start()

    def close(self) -> None:
        """Accept no more connections."""
        self._closed = True
        with self._listener, contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread in accept()

    def _accept(self) -> None:
        while not self._closed:
            try:
                threading.Thread(target=self._answer, args=self._listener.accept()[:1], daemon=True).start()
            except (OSError, RuntimeError):  # closed, or out of file descriptors or threads
                time.sleep(0.1)

    def _answer(self, stream: socket.socket) -> None:
        with stream, contextlib.suppress(OSError):  # the client reports a broken connection
            # On a Unix socket, the kernel closes the connection if the client dies.
            stream.settimeout(None if stream.family == socket.AF_UNIX else self._timeout or COPY_SILENCE_SECONDS)
            connection = MessageConnection(stream, self.secret, serves=True)
            message = connection.receive()
            try:
                if (answer := self._verbs.get(message.pop("verb"))) is None:
                    raise PeerRefused("there is no such request")
                answer(connection, **message)
            except PeerRefused as error:
                connection.send(refused=str(error))


def listening_socket(hostname: str) -> socket.socket:
    """Listen on a free port of all interfaces, or only of the loopback interface if ``hostname`` is its address."""
    if hostname == upstream.LOOPBACK:
        return socket.create_server((hostname, 0))
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", 0))
