"""Transfer of a replica's state to a healing peer: raw tensor memory over parallel HTTP connections.

The transport of TorchFT 0.2 is unsuitable. It advertises the host's local name, sends requests through the user's
proxy, blocks the training thread while a peer reads, never frees its copy and has no checksums.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import re
import secrets
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

import xxhash
from torchft.checkpointing.transport import CheckpointTransport

from monarch_titan.control.addresses import host_port
from monarch_titan.control.data_interface import data_address
from monarch_titan.control.timeouts import PEER_STATUS_SECONDS
from monarch_titan.training.sockets import listening_socket
from monarch_titan.training.state.peer_status import Activity, PeerStatus
from monarch_titan.training.state_bytes import StateBytes, TensorBytes, allocate
from monarch_titan.training.state_source import ServedState, StateSource

logger = logging.getLogger(__name__)

CONNECTIONS = 8
CHUNK_BYTES = 2**24
"""Size of one request. After a checksum error, only this much is sent again."""
TRIES = 3
"""Attempts to fetch a chunk with a correct checksum."""
POLL_SECONDS = 0.02
"""Polling interval until the peer serves its state."""
PAST_QUORUMS = 16
"""Quorums whose late healers are told at once that their state is gone. Earlier ones time out."""
CHECKSUM_BYTES = xxhash.xxh3_64().digest_size
"""Size of the xxh3 checksum that ends each response."""


class _Key(NamedTuple):
    """The name of a served state: that of a quorum, or a snapshot before an inner step.

    An outer step cannot name a state. Its next quorum may serve it again, and a healer may ask before that is ready.
    """

    kind: str
    """``quorum`` or ``step``."""
    number: int

    def __str__(self) -> str:
        return f"{self.kind} {self.number}"

    @property
    def path(self) -> str:
        return f"/{self.kind}/{self.number}"


class StateServer(CheckpointTransport[Any]):
    """Serves this rank's state to healing peers, and fetches theirs.

    Args:
        hostname: the name under which peers reach this host. With the loopback address, other hosts cannot connect.
        timeout: the longest silence of a peer. A whole transfer may take longer.
    """

    def __init__(self, hostname: str, timeout: timedelta) -> None:
        self._hostname, self._timeout = hostname, timeout
        self.source = StateSource()
        self._served: ServedState | None = None
        self.quorum_id = 0
        """The quorum whose members now heal from each other."""
        self._past: deque[int] = deque(maxlen=PAST_QUORUMS)
        """The last quorums whose state was served."""
        # A connection keeps the state that it reads alive, even after training has continued.
        self._held: weakref.WeakValueDictionary[_Key, ServedState] = weakref.WeakValueDictionary()
        self._server = _Server(hostname, self._handler(timeout))
        # After a restart, another rank may listen on the same port.
        self._status_path = f"/status/{secrets.token_hex(8)}"
        self.address = f"{host_port(hostname, self._server.server_port)}{self._status_path}"
        """The address for ``fetch_status`` and ``fetch_snapshot``."""
        threading.Thread(target=self._server.serve_forever, name="state server", daemon=True).start()

    def metadata(self) -> str:
        """Return the address of this server on the data network."""
        return host_port(data_address(self._hostname), self._server.server_port)

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        """Copy a state to CPU memory, and serve it until :meth:`disallow_checkpoint`."""
        state = StateBytes(state_dict)
        state.copy_tensors()
        self._served = self._held[_Key("quorum", self.quorum_id)] = ServedState(self.quorum_id, state)
        self._past.append(self.quorum_id)

    def disallow_checkpoint(self) -> None:
        """Stop serving the state. It is freed when its current readers have finished."""
        self._served = None

    def shutdown(self, wait: bool = True) -> None:
        """Stop the server, which takes half a second. Without ``wait``, it stops in the background."""
        ending = threading.Thread(target=self._server.shutdown, daemon=True)
        ending.start()
        if wait:
            ending.join()
            self._server.server_close()

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        """Fetch a peer's state into CPU memory. Raises OSError if the peer fails or times out."""
        return _fetch(metadata, _Key("quorum", self.quorum_id), timeout.total_seconds(), timeout.total_seconds())

    def fetch_snapshot(self, address: str, step: int, wait_seconds: float) -> Any:
        """Fetch a peer's state before an inner step, waiting up to ``wait_seconds`` for the peer to reach it.

        Raises OSError or HTTPException if the peer fails, times out or refuses.
        """
        if (status := fetch_status(address)) is None:
            raise ConnectionError("the peer has no state")
        return _fetch(status.address, _Key("step", step), self._timeout.total_seconds(), wait_seconds)

    def _status(self) -> bytes:
        status = self.source.status()
        return json.dumps(status and dataclasses.asdict(status) | {"address": self.metadata()}).encode()

    def _find(self, key: _Key) -> ServedState | None:
        if (snapshot := self._held.get(key)) is not None or key.kind == "quorum":
            return snapshot
        if (snapshot := self.source.reserve(key.number)) is not None:
            self._held[key] = snapshot
        return snapshot

    def _is_gone(self, key: _Key, snapshot: ServedState | None) -> bool:
        """Return whether a state that is not ready will never be."""
        if key.kind == "quorum":
            return key.number in self._past and key not in self._held
        return snapshot is None or snapshot.cancelled or self.source.at_end()

    def _handler(self, limit: timedelta) -> type[BaseHTTPRequestHandler]:
        server = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            timeout = limit.total_seconds()
            served: ServedState | None = None

            def do_GET(self) -> None:
                if self.path == server._status_path:
                    status = server._status()
                    self._respond(HTTPStatus.OK, len(status), [memoryview(status)])
                elif match := re.fullmatch(r"/(quorum|step)/(\d+)(?:/(\d+)/(\d+))?", self.path):
                    number, start, stop = map(int, match.groups("0")[1:])
                    self._send_state(_Key(match[1], number), start, stop)
                else:
                    self._respond(HTTPStatus.NOT_FOUND, 0, [])

            def _send_state(self, key: _Key, start: int, stop: int) -> None:
                if self.served is None or self.served.step != key.number:
                    self.served = server._find(key)
                if self.served is None or (state := self.served.state) is None:
                    self._respond(HTTPStatus.GONE if server._is_gone(key, self.served) else HTTPStatus.NOT_FOUND, 0, [])
                elif stop:
                    self._respond(HTTPStatus.OK, stop - start, state.payload.pieces(start, stop))
                else:
                    self._respond(HTTPStatus.OK, len(state.structure), [state.structure])

            def _respond(self, status: HTTPStatus, size: int, pieces: Iterable[memoryview]) -> None:
                self.send_response(status)
                self.send_header("Content-Length", str(size + CHECKSUM_BYTES))
                self.end_headers()
                checksum = xxhash.xxh3_64()
                for piece in pieces:
                    checksum.update(piece)
                    self.wfile.write(piece)
                self.wfile.write(checksum.digest())

            def log_message(self, format: str, *args: object) -> None:
                return

        return Handler


class _Server(ThreadingHTTPServer):
    """An HTTP server on a free port, bound to loopback or to all interfaces."""

    def __init__(self, hostname: str, handler: type[BaseHTTPRequestHandler]) -> None:
        super().__init__(("", 0), handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listening_socket(hostname)
        self.server_port = self.socket.getsockname()[1]

    def handle_error(self, request: object, client_address: object) -> None:
        logger.info("lost the connection to a healing peer", exc_info=True)


def fetch_status(address: str) -> PeerStatus | None:
    """Return a peer's status, or None if it has no state. Raises OSError or HTTPException if it does not answer."""
    host, _, path = address.partition("/")
    with closing(HTTPConnection(host, timeout=PEER_STATUS_SECONDS)) as connection:
        body = _checked_body(_get(connection, f"/{path}"))
    if body is None:
        raise ConnectionError("no valid status at the peer's address")
    fields = json.loads(body)
    return fields and PeerStatus(**fields | {"activity": Activity(fields["activity"])})


def _fetch(host: str, key: _Key, timeout: float, wait_seconds: float) -> Any:
    with closing(HTTPConnection(host, timeout=timeout)) as connection:
        state, payload = allocate(_fetch_structure(connection, key, wait_seconds))
        starts = iter(range(0, len(payload), CHUNK_BYTES))  # shared by all threads

        def fetch_chunks() -> None:
            with closing(HTTPConnection(host, timeout=timeout)) as chunk_connection:
                for start in starts:
                    _fetch_chunk(chunk_connection, key, payload, start, min(start + CHUNK_BYTES, len(payload)))

        with ThreadPoolExecutor(CONNECTIONS, "healing") as threads:
            for future in [threads.submit(fetch_chunks) for _ in range(CONNECTIONS)]:
                future.result()
    return state


def _checked_body(response: HTTPResponse) -> bytes | None:
    """Read a response. Returns None unless its status and checksum are right."""
    data = response.read()
    body, checksum = data[:-CHECKSUM_BYTES], data[-CHECKSUM_BYTES:]
    return body if response.status == HTTPStatus.OK and xxhash.xxh3_64(body).digest() == checksum else None


def _get(connection: HTTPConnection, path: str) -> HTTPResponse:
    connection.request("GET", path)
    return connection.getresponse()


def _fetch_structure(connection: HTTPConnection, key: _Key, wait_seconds: float) -> bytes:
    """Wait until the peer serves its state, and return the pickled structure without tensor contents."""
    deadline = time.monotonic() + wait_seconds
    while True:
        response = _get(connection, key.path)
        if (structure := _checked_body(response)) is not None:
            return structure
        if response.status == HTTPStatus.GONE:
            raise ConnectionError(f"the peer has continued training after {key}")
        if time.monotonic() > deadline:
            raise TimeoutError(f"the peer did not serve its state of {key}")
        time.sleep(POLL_SECONDS)


def _fetch_chunk(connection: HTTPConnection, key: _Key, payload: TensorBytes, start: int, stop: int) -> None:
    """Fetch a byte range of the peer's tensors into ours."""
    for _ in range(TRIES):
        response, checksum = _get(connection, f"{key.path}/{start}/{stop}"), xxhash.xxh3_64()
        for piece in payload.pieces(start, stop):
            _fill(response, piece)
            checksum.update(piece)
        if checksum.digest() == response.read():
            return
    raise OSError(f"the peer's state was corrupted in transit {TRIES} times in a row")


def _fill(response: HTTPResponse, piece: memoryview) -> None:
    while piece:
        count = response.readinto(piece)
        if not count:
            raise ConnectionError("the peer's state ended early")
        piece = piece[count:]
