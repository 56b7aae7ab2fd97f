"""Starts Monarch so that no other user of the machine can send it a message, which could start a process.

A process of Monarch 0.7 listens at two addresses. Its transport chooses the first. The second, for the processes that
it starts, is always an abstract Unix socket, which has no file mode, and Monarch checks no peer there. Both lead to the
same router. So a relay takes over the name of the second, and passes this user's connections on to the first.
Until then, the process refuses every message.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import socket
import ssl
import struct
import tempfile
import threading
import time
from collections.abc import Iterator

from monarch_titan.upstream.environment import variables_set
from monarch_titan.upstream.linux import LISTEN_BACKLOG
from monarch_titan.upstream.monarch import TLS, socket_folder

_ABSTRACT_NAME = re.compile(r"@\w{24}")
_CREDENTIALS = struct.Struct("iII")
"""The process, the user and the group of a socket's peer."""

_LONGEST_MESSAGE = "HYPERACTOR_CODEC_MAX_FRAME_LENGTH"
"""The variable outranks the same option of ``monarch.config``. A connection keeps the value that it began with."""

_POLL_SECONDS = 0.01
_RELEASE_SECONDS = 10.0
_CHUNK_BYTES = 2**18


_relayed: set[str] = set()
"""The abstract names that a relay of this process has taken over."""


def listen_privately() -> None:
    """Start Monarch in this process with a socket in the private folder, unless a transport has been chosen."""
    from monarch.actor import enable_transport
    from monarch.config import get_global_config

    path = f"{socket_folder()}/monarch"
    transport = str(get_global_config()["default_transport"])
    if transport == "unix":
        with contextlib.suppress(RuntimeError):  # the user's program has started Monarch itself
            enable_transport(f"ipc://{path}")
            refuse_messages()
    if transport in ("unix", f"unix:{path}"):  # Ctrl-C in a notebook may have interrupted an earlier call
        guard_client()


def listen_with_tls(address: str, variables: dict[str, str]) -> None:
    """Start Monarch in this process with the certificate that the variables of ``TLS`` name."""
    from monarch.actor import enable_transport

    os.environ.update(variables)
    _read_environment()
    enable_transport(f"tls://{address}")
    if not _relayed:  # a second run of a program finds Monarch running
        refuse_messages()
    guard_client()


def refuse_messages() -> None:
    """Let Monarch drop every connection that brings a message, until ``guard_client`` or ``guard_worker`` returns.

    Call it before Monarch starts: it could not send either.
    """
    with variables_set({_LONGEST_MESSAGE: "0"}):
        _read_environment()


def guard_client() -> None:
    """Start Monarch in this process if need be, and keep other users out. Raises OSError if that fails."""
    from monarch.actor import context

    address = context().actor_instance.actor_id.addr
    relayable = address.startswith(("unix:/", "tcp:", "tls:"))  # not abstract, and no transport of Monarch's own
    _guard(_abstract_names() - _relayed if relayable else set(), address)


def guard_worker(url: str) -> None:
    """Wait until a worker at a URL starts in this process, and keep other users out. Raises OSError if that fails.

    The worker must start no process meanwhile. That has a short-lived listener, and would hang if the relay took it.
    """
    while not (names := _abstract_names()):
        time.sleep(_POLL_SECONDS)
    _guard(names, url.replace("://", ":"))


def _guard(names: set[str], address: str) -> None:
    for name in names:
        _take_over(name, address)
    _read_environment()  # ends refuse_messages()


def _read_environment() -> None:
    """Monarch 0.7 reads its variables on import, and has no public call to read them again."""
    from monarch._rust_bindings.monarch_hyperactor.config import reload_config_from_env

    reload_config_from_env()


def _abstract_sockets() -> Iterator[tuple[str, int]]:
    """Yield the name and the descriptor of each listener of Monarch, and of each connection that it has accepted."""
    import psutil

    for each in psutil.Process().net_connections("unix"):
        if _ABSTRACT_NAME.fullmatch(each.laddr):
            yield each.laddr, each.fd


def _abstract_names() -> set[str]:
    """Return the names at which Monarch listens. It has a name a moment before that."""
    names = {name for name, _ in _abstract_sockets()}
    return {name for name in names if any(_listens(each) for each, _ in _sockets_named(name))}


def _listens(endpoint: socket.socket) -> bool:
    return bool(endpoint.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))


def _sockets_named(name: str) -> Iterator[tuple[socket.socket, int]]:
    """Yield a duplicate of each socket with a name, and the descriptor of the original."""
    for descriptor in [descriptor for each, descriptor in _abstract_sockets() if each == name]:
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as duplicate:
            yield duplicate, descriptor


def _take_over(name: str, address: str) -> None:
    """Replace Monarch's listener by a relay to an address such as ``unix:/tmp/a`` or ``tls:10.0.0.7:41439``."""
    listener = _replace_listener(name)
    _drop_other_users(name)
    _relayed.add(name)
    threading.Thread(target=asyncio.run, args=[_relay(listener, address)], name="monarch-relay", daemon=True).start()


def _replace_listener(name: str) -> socket.socket:
    """Close Monarch's listener, and return a new one with its name."""
    deadline = time.monotonic() + _RELEASE_SECONDS
    while True:
        with _unreachable_listener() as idle:
            for duplicate, descriptor in _sockets_named(name):
                if _listens(duplicate):
                    os.dup2(idle.fileno(), descriptor, inheritable=False)  # Monarch still owns the descriptor
        try:
            return socket.create_server(f"\0{name[1:]}", family=socket.AF_UNIX, backlog=LISTEN_BACKLOG)
        except OSError as error:
            # The old one stays open while a thread is in a call on it, or a forked child has not reached its exec.
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                raise
        time.sleep(_POLL_SECONDS)


def _drop_other_users(name: str) -> None:
    """End the connections that Monarch has accepted from other users, and wait until it has closed them.

    What has arrived stays readable after a shutdown.
    """
    deadline = time.monotonic() + _RELEASE_SECONDS
    while True:
        found = False
        for accepted, _ in _sockets_named(name):
            if not _is_own_user(accepted):
                found = True
                accepted.shutdown(socket.SHUT_RDWR)
        if not found:
            return
        if time.monotonic() > deadline:
            raise TimeoutError("Monarch holds a connection of another user")
        time.sleep(_POLL_SECONDS)


def _unreachable_listener() -> socket.socket:
    """Return a listener that never has a connection.

    If a connection has just arrived, Monarch accepts until it is told to wait. After any other error it would spin.
    """
    with tempfile.TemporaryDirectory() as folder:
        handle = os.open(folder, os.O_PATH)  # TMPDIR may be too long for a socket's path
        listener = socket.create_server(f"/proc/self/fd/{handle}/idle", family=socket.AF_UNIX)
        os.close(handle)
    listener.setblocking(False)
    return listener


def _is_own_user(connection: socket.socket) -> bool:
    peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(peer)[1] == os.geteuid()


async def _relay(listener: socket.socket, address: str) -> None:
    transport, _, place = address.partition(":")
    host, _, port = place.rpartition(":")
    tls = _own_certificate() if transport == "tls" else None

    async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with contextlib.closing(to_client), contextlib.suppress(OSError):
            if not _is_own_user(to_client.get_extra_info("socket")):
                return
            if transport == "unix":
                from_router, to_router = await asyncio.open_unix_connection(place)
            else:
                from_router, to_router = await asyncio.open_connection(host.strip("[]"), port, ssl=tls)
            await asyncio.gather(_copy(from_client, to_router), _copy(from_router, to_client))

    server = await asyncio.start_unix_server(serve, sock=listener, backlog=LISTEN_BACKLOG)
    await server.serve_forever()


def _own_certificate() -> ssl.SSLContext:
    certificate, key, authority = (os.environ[name] for name in TLS)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # The peer is this process. A user's certificate may name the host, where Monarch reports its address.
    context.check_hostname = False
    context.load_cert_chain(certificate, key)
    context.load_verify_locations(authority)
    return context


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
