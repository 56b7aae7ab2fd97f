"""A TCP relay whose target can change."""

from __future__ import annotations

import asyncio
import contextlib

from monarch_titan.control.tasks import first_result

CHUNK_BYTES = 2**16


class Relay:
    """Forwards connections to a target. While there is no target, new connections wait."""

    def __init__(self) -> None:
        self._target: tuple[str, int] | None = None
        self._routed = asyncio.Event()
        self._clients: set[asyncio.Event] = set()

    async def listen(self, address: str) -> int:
        """Listen on a free port of this address, and return the port."""
        self._server = await asyncio.start_server(self._serve, address, 0)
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
            with contextlib.suppress(OSError):  # the client sees its connection close, and retries
                await first_result(self._forward(reader, writer), dropped.wait())
        finally:
            self._clients.discard(dropped)
            writer.close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while self._target is None:
            await self._routed.wait()
        from_target, to_target = await asyncio.open_connection(*self._target)
        with contextlib.closing(to_target):
            await first_result(_copy(reader, to_target), _copy(from_target, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
