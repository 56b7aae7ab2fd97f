"""The host agent's server for link tests, the choice of the data interface and the stacks of hung ranks.

It lasts for one session with a controller, and has its own key and port: see ``ProbeAddress``. It runs on threads, so
that a measurement does not delay the agent's heartbeats. ``launch/network/probe.py`` is its client.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import os
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from monarch_titan import upstream
from monarch_titan.control.data_interface import CHOICE_FILE, GLOO_INTERFACE, write_choice
from monarch_titan.host.host_check import sum_on_gpus
from monarch_titan.host.stacks import dump_stacks
from monarch_titan.launch.network.interfaces import InterfaceAddress, initial_interface, local_interfaces
from monarch_titan.launch.network.probe import BLOCK_BYTES, GREETING_BYTES, MeasuredLink, ProbeAddress, measure
from monarch_titan.runtime.tasks import start
from monarch_titan.runtime.timeouts import LINK_SECONDS
from monarch_titan.snapshots.connection import MessageConnection, ThreadedServer, Verb


class ProbeServer:
    """Serves requests during its ``with`` block. Raises NoInterface if this host lacks the requested network.

    Args:
        control_address: the address with which this host reaches the controller.
        network: the value of ``monarch.network``.
    """

    def __init__(self, control_address: str, network: str | None) -> None:
        self._address = control_address
        self._network = network
        self._interface = initial_interface(local_interfaces(control_address), network, control_address)
        self._file = Path(upstream.socket_folder(), f"interface-{secrets.token_hex(4)}")
        self._logged = ""
        self._verbs: dict[str, Verb] = {}

    def __enter__(self) -> ProbeServer:
        self._publish(self._interface)
        if self._network is not None:
            self._log(f'monarch.network = "{self._network}"')
        address = ipaddress.ip_address(self._address)
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        bind = self._address if address.is_loopback else ""
        listener = socket.create_server((bind, 0), family=family, backlog=upstream.LISTEN_BACKLOG)
        self._verbs |= {
            "interfaces": _answering(lambda: local_interfaces(self._address)),
            "data address": _answering(lambda: self._interface.address),
            "use": _answering(self._use),
            "links": _answering(_links),
            "stacks": _answering(dump_stacks),
            "echo": _echo,
            "stream": _stream,
        }
        self._server = ThreadedServer(listener, secrets.token_urlsafe(16), self._verbs, LINK_SECONDS)
        self.probe = ProbeAddress(self._address, self._server.port, self._server.secret)
        return self

    def __exit__(self, *_: object) -> None:
        self._server.close()
        self._file.unlink(missing_ok=True)

    def offer_sums(self, environment: dict[str, str], start: list[str]) -> None:
        """Answer the request for a sum over NCCL, with processes that start as this host's ranks do."""
        self._verbs["sum"] = _answering(lambda **request: asyncio.run(sum_on_gpus(environment, start, **request)))

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables for this host's ranks, except those that the user has set."""
        defaults = {GLOO_INTERFACE: self._interface.name}  # the hostname may resolve to loopback
        if self._network is not None:
            defaults["NCCL_SOCKET_IFNAME"] = f"={self._interface.name}"  # without "=", the name is a prefix
        unset = {name: value for name, value in defaults.items() if value and name not in os.environ}
        return {**unset, CHOICE_FILE: str(self._file)}

    def _use(self, interface: list[Any], reason: str) -> None:
        if (chosen := InterfaceAddress(*interface)) != self._interface:
            self._publish(chosen)
        self._log(reason)

    def _publish(self, interface: InterfaceAddress) -> None:
        write_choice(self._file, interface.address, os.environ.get(GLOO_INTERFACE) or interface.name)
        self._interface = interface

    def _log(self, reason: str) -> None:
        line = f"data network of {socket.gethostname()}: {self._interface.name} ({self._interface.address}), {reason}"
        if fixed := os.environ.get(GLOO_INTERFACE):
            line += f"; Gloo follows {GLOO_INTERFACE}={fixed}"
        if line != self._logged:
            self._logged = line
            with contextlib.suppress(OSError):  # the log's disk may be full
                print(f"{time.strftime('%X')} {line}\n", end="", flush=True)  # one write: hosts share a log


def _answering(function: Callable[..., object]) -> Verb:
    """Return the verb that answers with a function's result."""
    return lambda connection, **arguments: connection.send(answer=function(**arguments))


def _links(peers: list[list[Any]], timed: bool) -> list[MeasuredLink]:
    links = [start(functools.partial(measure, ProbeAddress(*peer), timed=timed)) for peer in peers]
    return [link.result() for link in links]


def _echo(connection: MessageConnection) -> None:
    connection.send(answer="." * GREETING_BYTES)
    while ping := connection.stream.recv(1):
        connection.stream.sendall(ping)


def _stream(connection: MessageConnection) -> None:
    connection.send(answer=None)
    block = bytes(BLOCK_BYTES)
    while True:  # the client ends it by closing the connection
        connection.stream.send(block)
