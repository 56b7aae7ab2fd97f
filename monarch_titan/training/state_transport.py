"""A replica's state on its way to a peer that heals: tensors as they lie in memory, over several connections at once.

TorchFT 0.2 has a transport for this, which a run cannot use as it is: peers are told the host's own name for itself and
ask the user's proxy for it, the training thread waits for whoever still reads, and the copy is kept for ever. Nor does
it have sums.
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
STRETCH = 2**24
"""Bytes that are asked for at a time: of a damaged state, only so much is sent again."""
PORTION = 2**20
"""Bytes that are moved and summed while the processor has them at hand, and for which there is the whole timeout."""
TRIES = 3
"""How often a stretch is sent whose sum is wrong."""
ASK_AGAIN_SECONDS = 0.02
"""While the peer has not begun to serve its state."""
SUM = xxhash.xxh3_64().digest_size
"""Bytes at the end of each answer, with the xxh3 of all others."""


class TensorBytes:
    """The bytes of tensors in the host's memory, one after the other; any stretch of them can be read and written."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._parts = [tensor.reshape(-1).view(torch.uint8).numpy().data for tensor in tensors]
        self._starts = list(itertools.accumulate(map(len, self._parts), initial=0))

    def __len__(self) -> int:
        return self._starts[-1]

    def pieces(self, start: int, stop: int) -> Iterator[memoryview]:
        """The bytes from ``start`` to ``stop``, in portions."""
        index = bisect.bisect_right(self._starts, start) - 1
        while start < stop:
            begin = self._starts[index]
            piece = self._parts[index][start - begin : min(stop, start + PORTION) - begin]
            if piece:
                yield piece
                start += len(piece)
            else:
                index += 1


class _Pickler(pickle.Pickler):
    """Pickles all of a state but the contents of its tensors, which it lists."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.tensors: list[torch.Tensor] = []
        self._places: dict[int, int] = {}

    def persistent_id(self, value: Any) -> tuple[int, torch.dtype, torch.Size] | None:
        if type(value) is not torch.Tensor or value.layout != torch.strided or value.is_quantized:
            return None
        place = self._places.setdefault(id(value), len(self.tensors))
        if place == len(self.tensors):
            self.tensors.append(value.detach().cpu().contiguous())
        return place, value.dtype, value.shape


class _Unpickler(pickle.Unpickler):
    """Makes a state whose tensors have room for their contents, and lists them."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.tensors: list[torch.Tensor] = []

    def persistent_load(self, known: tuple[int, torch.dtype, torch.Size]) -> torch.Tensor:
        place, dtype, shape = known
        if place == len(self.tensors):
            self.tensors.append(torch.empty(shape, dtype=dtype))
        return self.tensors[place]


class _Served:
    """A state as it is served."""

    def __init__(self, step: int, state: object) -> None:
        file = io.BytesIO()
        pickler = _Pickler(file)
        pickler.dump(state)
        self.step, self.frame, self.row = step, file.getbuffer(), TensorBytes(pickler.tensors)


class StateServer(CheckpointTransport[Any]):
    """Gives our state to peers that heal, and takes theirs.

    Args:
        hostname: under which peers reach this host. Nobody else does where it is this machine's loopback address.
        timeout: how long a peer may say nothing. A whole state may take longer.
    """

    def __init__(self, hostname: str, timeout: timedelta) -> None:
        self._served: _Served | None = None
        self._newest = -1
        """The last outer step whose state was served."""
        # Whoever has begun to read a state holds it until its connection ends, also when we have trained on.
        self._held: weakref.WeakValueDictionary[int, _Served] = weakref.WeakValueDictionary()
        self._server = _Server(hostname, self._handler(timeout))
        self._address = f"{hostname}:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, name="state server", daemon=True).start()

    def metadata(self) -> str:
        """Where peers find our state."""
        return self._address

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        """Serve a state, until :meth:`disallow_checkpoint`. Its tensors must stay as they are."""
        self._served = self._held[step] = _Served(step, state_dict)
        self._newest = step

    def disallow_checkpoint(self) -> None:
        """End giving the state to peers, and free it as soon as those who read it have done so."""
        self._served = None

    def shutdown(self, wait: bool = True) -> None:
        """End the server, which takes half a second; without ``wait`` it does so by itself."""
        ending = threading.Thread(target=self._server.shutdown, daemon=True)
        ending.start()
        if wait:
            ending.join()
            self._server.server_close()

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        """A peer's state, in the host's memory. Raises OSError where the peer is gone, or says nothing for too long."""
        with closing(HTTPConnection(metadata, timeout=timeout.total_seconds())) as connection:
            unpickler = _Unpickler(io.BytesIO(_frame(connection, step, timeout)))
            state, row = unpickler.load(), TensorBytes(unpickler.tensors)
            starts = iter(range(0, len(row), STRETCH))  # of which each thread takes the next

            def take() -> None:
                with closing(HTTPConnection(metadata, timeout=timeout.total_seconds())) as own:
                    for start in starts:
                        _take(own, step, row, start, min(start + STRETCH, len(row)))

            with ThreadPoolExecutor(CONNECTIONS, "healing") as threads:
                for taken in [threads.submit(take) for _ in range(CONNECTIONS)]:
                    taken.result()
        return state

    def _handler(self, limit: timedelta) -> type[BaseHTTPRequestHandler]:
        server = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            timeout = limit.total_seconds()
            served: _Served | None = None

            def do_GET(self) -> None:
                asked = re.fullmatch(r"/(\d+)(?:/(\d+)/(\d+))?", self.path)
                step, start, stop = map(int, asked.groups("0")) if asked else (-1, 0, 0)
                self.served = self.served or server._held.get(step)
                if self.served is None or self.served.step != step:
                    self._answer(HTTPStatus.GONE if 0 <= step <= server._newest else HTTPStatus.NOT_FOUND, 0, [])
                elif stop:
                    self._answer(HTTPStatus.OK, stop - start, self.served.row.pieces(start, stop))
                else:
                    self._answer(HTTPStatus.OK, len(self.served.frame), [self.served.frame])

            def _answer(self, status: HTTPStatus, size: int, pieces: Iterable[memoryview]) -> None:
                self.send_response(status)
                self.send_header("Content-Length", str(size + SUM))
                self.end_headers()
                total = xxhash.xxh3_64()
                for piece in pieces:
                    total.update(piece)
                    self.wfile.write(piece)
                self.wfile.write(total.digest())

            def log_message(self, format: str, *args: object) -> None:
                return

        return Handler


class _Server(ThreadingHTTPServer):
    """Listens on any port, of this machine only or of all its addresses."""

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
        logger.info("a peer that heals is gone", exc_info=True)


def _ask(connection: HTTPConnection, path: str) -> HTTPResponse:
    connection.request("GET", path)
    return connection.getresponse()


def _frame(connection: HTTPConnection, step: int, timeout: timedelta) -> bytes:
    """A peer's state without the contents of its tensors, as soon as the peer serves it."""
    deadline = time.monotonic() + timeout.total_seconds()
    while True:
        response = _ask(connection, f"/{step}")
        answer = response.read()
        frame = answer[:-SUM]
        if response.status == HTTPStatus.OK and xxhash.xxh3_64(frame).digest() == answer[-SUM:]:
            return frame
        if response.status == HTTPStatus.GONE:
            raise ConnectionError(f"the peer has trained on after outer step {step}")
        if time.monotonic() > deadline:
            raise TimeoutError(f"the peer did not serve its state of outer step {step}")
        time.sleep(ASK_AGAIN_SECONDS)


def _take(connection: HTTPConnection, step: int, row: TensorBytes, start: int, stop: int) -> None:
    """Fetch a stretch of a peer's tensors into ours."""
    for _ in range(TRIES):
        response, total = _ask(connection, f"/{step}/{start}/{stop}"), xxhash.xxh3_64()
        for piece in row.pieces(start, stop):
            _fill(response, piece)
            total.update(piece)
        if total.digest() == response.read():
            return
    raise OSError(f"the peer's state was damaged on its way {TRIES} times in a row")


def _fill(response: HTTPResponse, piece: memoryview) -> None:
    while piece:
        count = response.readinto(piece)
        if not count:
            raise ConnectionError("the peer's state ended early")
        piece = piece[count:]
