"""Connects the hosts of a :func:`network` with the tests' server for S3, and counts the bytes of each."""

import asyncio
import contextlib
import socket
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from tests.support.clusters.network import SWITCH, address, enter


class Gateway:
    """A context manager. Hosts are named by their addresses, and the controller has that of the switch."""

    def __init__(self, server):
        self._target = urlsplit(server.endpoint)
        self.uploaded = Counter()
        self.downloaded = Counter()
        self.stored = defaultdict(list)
        """Host -> the paths of its PUT requests."""
        self.limits = {}
        """Host -> the value of ``uploaded`` at which its line stands still."""
        self.refused = set()

    def __enter__(self):
        with ThreadPoolExecutor(1, initializer=enter, initargs=[f"/run/netns/{SWITCH}"]) as inside:
            listener = inside.submit(socket.create_server, (address(), 0)).result()
        endpoint = f"http://{address()}:{listener.getsockname()[1]}"
        self.environment = {"AWS_ENDPOINT_URL": endpoint, "no_proxy": address()}
        self._closed = threading.Event()
        self._thread = threading.Thread(target=asyncio.run, args=[self._serve(listener)], daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._closed.set()
        self._thread.join(10)

    async def _serve(self, listener):
        with contextlib.closing(await asyncio.start_server(self._connect, sock=listener)):
            await asyncio.to_thread(self._closed.wait)

    async def _connect(self, from_host, to_host):
        host = to_host.get_extra_info("peername")[0]

        async def carry(reader, writer, counts, limits):
            with contextlib.suppress(OSError), contextlib.closing(writer):
                while host not in self.refused and (data := await reader.read(2**20)):
                    counts[host] += len(data)
                    if data.startswith(b"PUT /"):
                        self.stored[host].append(data.split()[1].decode())
                    # SeaweedFS 4.18 empties an object if a PUT is cut off before the first byte of its body.
                    writer.write(data[:1])
                    while counts[host] >= limits.get(host, float("inf")):
                        await asyncio.sleep(0.05)
                    writer.write(data[1:])
                    await writer.drain()

        from_server, to_server = await asyncio.open_connection(self._target.hostname, self._target.port)
        with contextlib.suppress(asyncio.CancelledError):
            upload = carry(from_host, to_server, self.uploaded, self.limits)
            await asyncio.gather(upload, carry(from_server, to_host, self.downloaded, {}))
