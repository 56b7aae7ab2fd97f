"""A TCP relay whose target can change, and which can guard a server that has no authentication of its own.

On a cluster, TorchFT's servers listen on loopback. Between hosts their requests pass two relays, which prove to each
other by TLS that they belong to the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import ssl
import threading
import weakref
from collections.abc import Callable
from typing import TypeVar
from urllib.parse import urlsplit

from monarch_titan import upstream
from monarch_titan.launch.contracts import ADDRESS
from monarch_titan.runtime.tasks import first_result

T = TypeVar("T")

CHUNK_BYTES = 2**16


class TcpRelay:
    """Forwards connections to a target. While there is no target, new connections wait.

    Args:
        accepts: how to check clients; None accepts all.
        dials: how to check the target; None for plain TCP.
    """

    def __init__(self, *, accepts: ssl.SSLContext | None = None, dials: ssl.SSLContext | None = None) -> None:
        self._accepts = accepts
        self._dials = dials
        self._target: tuple[str, int] | None = None
        self._routed = asyncio.Event()
        self._clients: set[asyncio.Event] = set()

    async def listen(self, address: str, port: int = 0) -> int:
        """Listen at this address, by default on a free port, and return the port."""
        self._server = await asyncio.start_server(self._serve, address, port, ssl=self._accepts, backlog=4096)
        return self._server.sockets[0].getsockname()[1]

    def route(self, target: tuple[str, int] | None) -> None:
        """Set the target's address and port, and drop the connections to the previous one, which may be silent."""
        if self._target is not None:
            for dropped in self._clients:
                dropped.set()
        self._target = target
        self._routed.set()
        self._routed = asyncio.Event()

    def close(self) -> None:
        """Stop listening and drop the connections to the target."""
        self._server.close()
        self.route(None)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._clients.add(dropped := asyncio.Event())
        try:
            # The client sees its connection close, and retries. Python 3.11 prints a traceback for a cancelled handler.
            with contextlib.suppress(OSError, asyncio.CancelledError):
                await first_result(self._forward(reader, writer), dropped.wait())
        finally:
            self._clients.discard(dropped)
            writer.close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while self._target is None:
            await self._routed.wait()
        from_target, to_target = await asyncio.open_connection(*self._target, ssl=self._dials)
        with contextlib.closing(to_target):
            await first_result(_copy(reader, to_target), _copy(from_target, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(CHUNK_BYTES):
        writer.write(data)
        await writer.drain()


def run_tls(*, server: bool) -> ssl.SSLContext:
    """Return TLS settings that show this host's certificate and require one from the same authority."""
    certificate, key, authority = (os.environ[name] for name in upstream.TLS)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(certificate, key)
    context.load_verify_locations(authority)
    return context


async def guard(port: int, *, at: int = 0) -> tuple[TcpRelay, int]:
    """Let the run's hosts reach a port on loopback. Return the relay and its port at this host's address."""
    relay = TcpRelay(accepts=run_tls(server=True))
    relay.route((upstream.LOOPBACK, port))
    return relay, await relay.listen(os.environ[ADDRESS], at)


def through_guard(url: str, connect: Callable[[str], T]) -> T:
    """Return a client of a server that is behind a ``guard`` relay with the same port number as the server.

    ``connect`` builds the client from a URL.

    The relay on this side lasts as long as the client.
    """
    parts = urlsplit(url)
    host = str(parts.hostname)
    port = parts.port or 0
    if host == os.environ[ADDRESS]:
        return connect(f"http://{upstream.LOOPBACK}:{port}")
    relay = TcpRelay(dials=run_tls(server=False))
    loop = _loop()
    relay.route((host, port))
    near = asyncio.run_coroutine_threadsafe(relay.listen(upstream.LOOPBACK), loop).result()
    close = functools.partial(loop.call_soon_threadsafe, relay.close)
    with contextlib.ExitStack() as on_error:
        on_error.callback(close)
        weakref.finalize(client := connect(f"http://{upstream.LOOPBACK}:{near}"), close)
        on_error.pop_all()
    return client


@functools.cache
def _loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="relays", daemon=True).start()
    return loop
