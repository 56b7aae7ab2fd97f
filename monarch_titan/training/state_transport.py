"""Transfer of a replica's state to a healing peer: raw tensor memory over parallel HTTP connections.

The transport of TorchFT 0.2 is unsuitable. It advertises the host's local name, sends requests through the user's
proxy, blocks the training thread while a peer reads, never frees its copy and has no checksums.
"""

from __future__ import annotations

import bisect
import io
import itertools
import logging
import pickle
import re
import socket
import threading
import time
import weakref
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import torch
import xxhash
from torchft.checkpointing.transport import CheckpointTransport

from monarch_titan import upstream

logger = logging.getLogger(__name__)

CONNECTIONS = 8
CHUNK_BYTES = 2**24
"""Size of one request. After a checksum error, only this much is sent again."""
PIECE_BYTES = 2**20
"""Size of one read or write, small enough to hash while it is in the CPU cache. Each gets the full timeout."""
TRIES = 3
"""Attempts to fetch a chunk with a correct checksum."""
POLL_SECONDS = 0.02
"""Polling interval until the peer serves its state."""
CHECKSUM_BYTES = xxhash.xxh3_64().digest_size
"""Size of the xxh3 checksum that ends each response."""


class TensorBytes:
    """A readable and writable view of CPU tensors as one sequence of bytes."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._parts = [tensor.reshape(-1).view(torch.uint8).numpy().data for tensor in tensors]
        self._starts = list(itertools.accumulate(map(len, self._parts), initial=0))

    def __len__(self) -> int:
        return self._starts[-1]

    def pieces(self, start: int, stop: int) -> Iterator[memoryview]:
        """Yield views of the bytes from ``start`` to ``stop``, of at most ``PIECE_BYTES`` each."""
        index = bisect.bisect_right(self._starts, start) - 1
        while start < stop:
            begin = self._starts[index]
            piece = self._parts[index][start - begin : min(stop, start + PIECE_BYTES) - begin]
            if piece:
                yield piece
                start += len(piece)
            else:
                index += 1


class _Pickler(pickle.Pickler):
    """Pickles a state without the contents of its tensors, and collects the tensors."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.tensors: list[torch.Tensor] = []
        self._indices: dict[int, int] = {}

    def persistent_id(self, value: Any) -> tuple[int, torch.dtype, torch.Size] | None:
        if type(value) is not torch.Tensor or value.layout != torch.strided or value.is_quantized:
            return None
        index = self._indices.setdefault(id(value), len(self.tensors))
        if index == len(self.tensors):
            self.tensors.append(value.detach().cpu().contiguous())
        return index, value.dtype, value.shape


class _Unpickler(pickle.Unpickler):
    """Unpickles a state with uninitialised tensors, and collects the tensors."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.tensors: list[torch.Tensor] = []

    def persistent_load(self, reference: tuple[int, torch.dtype, torch.Size]) -> torch.Tensor:
        index, dtype, shape = reference
        if index == len(self.tensors):
            self.tensors.append(torch.empty(shape, dtype=dtype))
        return self.tensors[index]


class _Served:
    """A state ready to serve: its pickled structure and the bytes of its tensors."""

    def __init__(self, step: int, state: object) -> None:
        file = io.BytesIO()
        pickler = _Pickler(file)
        pickler.dump(state)
        self.step, self.structure, self.payload = step, file.getbuffer(), TensorBytes(pickler.tensors)


class StateServer(CheckpointTransport[Any]):
    """Serves this rank's state to healing peers, and fetches theirs.

    Args:
        hostname: the name under which peers reach this host. With the loopback address, other hosts cannot connect.
        timeout: the longest silence of a peer. A whole transfer may take longer.
    """

    def __init__(self, hostname: str, timeout: timedelta) -> None:
        self._served: _Served | None = None
        self._newest = -1
        """The last outer step whose state was served."""
        # A connection keeps the state that it reads alive, even after training has continued.
        self._held: weakref.WeakValueDictionary[int, _Served] = weakref.WeakValueDictionary()
        self._server = _Server(hostname, self._handler(timeout))
        self._address = f"{hostname}:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, name="state server", daemon=True).start()

    def metadata(self) -> str:
        """Return the address of this server."""
        return self._address

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        """Serve a state until :meth:`disallow_checkpoint`. Its tensors must not change."""
        self._served = self._held[step] = _Served(step, state_dict)
        self._newest = step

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
        with closing(HTTPConnection(metadata, timeout=timeout.total_seconds())) as connection:
            unpickler = _Unpickler(io.BytesIO(_fetch_structure(connection, step, timeout)))
            state, payload = unpickler.load(), TensorBytes(unpickler.tensors)
            starts = iter(range(0, len(payload), CHUNK_BYTES))  # shared by all threads

            def fetch_chunks() -> None:
                with closing(HTTPConnection(metadata, timeout=timeout.total_seconds())) as chunk_connection:
                    for start in starts:
                        _fetch_chunk(chunk_connection, step, payload, start, min(start + CHUNK_BYTES, len(payload)))

            with ThreadPoolExecutor(CONNECTIONS, "healing") as threads:
                for future in [threads.submit(fetch_chunks) for _ in range(CONNECTIONS)]:
                    future.result()
        return state

    def _handler(self, limit: timedelta) -> type[BaseHTTPRequestHandler]:
        server = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            timeout = limit.total_seconds()
            served: _Served | None = None

            def do_GET(self) -> None:
                match = re.fullmatch(r"/(\d+)(?:/(\d+)/(\d+))?", self.path)
                step, start, stop = map(int, match.groups("0")) if match else (-1, 0, 0)
                self.served = self.served or server._held.get(step)
                if self.served is None or self.served.step != step:
                    self._respond(HTTPStatus.GONE if 0 <= step <= server._newest else HTTPStatus.NOT_FOUND, 0, [])
                elif stop:
                    self._respond(HTTPStatus.OK, stop - start, self.served.payload.pieces(start, stop))
                else:
                    self._respond(HTTPStatus.OK, len(self.served.structure), [self.served.structure])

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
        if hostname == upstream.LOOPBACK:
            self.socket = socket.create_server((hostname, 0))
        elif socket.has_dualstack_ipv6():
            self.socket = socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
        else:
            self.socket = socket.create_server(("", 0))
        self.server_port = self.socket.getsockname()[1]

    def handle_error(self, request: object, client_address: object) -> None:
        logger.info("lost the connection to a healing peer", exc_info=True)


def _get(connection: HTTPConnection, path: str) -> HTTPResponse:
    connection.request("GET", path)
    return connection.getresponse()


def _fetch_structure(connection: HTTPConnection, step: int, timeout: timedelta) -> bytes:
    """Wait until the peer serves its state, and return the pickled structure without tensor contents."""
    deadline = time.monotonic() + timeout.total_seconds()
    while True:
        response = _get(connection, f"/{step}")
        body = response.read()
        structure = body[:-CHECKSUM_BYTES]
        if response.status == HTTPStatus.OK and xxhash.xxh3_64(structure).digest() == body[-CHECKSUM_BYTES:]:
            return structure
        if response.status == HTTPStatus.GONE:
            raise ConnectionError(f"the peer has continued training after outer step {step}")
        if time.monotonic() > deadline:
            raise TimeoutError(f"the peer did not serve its state of outer step {step}")
        time.sleep(POLL_SECONDS)


def _fetch_chunk(connection: HTTPConnection, step: int, payload: TensorBytes, start: int, stop: int) -> None:
    """Fetch a byte range of the peer's tensors into ours."""
    for _ in range(TRIES):
        response, checksum = _get(connection, f"/{step}/{start}/{stop}"), xxhash.xxh3_64()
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
