"""The host agent's server for link tests, the choice of the data interface and the stacks of hung ranks.

It runs on threads, so that a measurement does not delay the agent's heartbeats.
``launch/network/probe.py`` is its client.
"""

from __future__ import annotations

import contextlib
import functools
import hmac
import ipaddress
import json
import os
import secrets
import socket
import time
from pathlib import Path
from typing import Any

from monarch_titan import upstream
from monarch_titan.control.data_interface import CHOICE_FILE, GLOO_INTERFACE, write_choice
from monarch_titan.host.stacks import dump_stacks
from monarch_titan.launch.network.interfaces import Interface, initial_interface, local_interfaces
from monarch_titan.launch.network.probe import BLOCK_BYTES, GREETING_BYTES, Probe, measure
from monarch_titan.runtime.tasks import start
from monarch_titan.runtime.timeouts import LINK_SECONDS


class ProbeServer:
    """Serves requests during its ``with`` block. Raises NoInterface if this host lacks the requested network.

    Args:
        control_address: the address with which this host reaches the controller.
        network: the value of ``monarch.network``.
    """

    def __init__(self, control_address: str, network: str | None) -> None:
        self._address, self._network, self._key = control_address, network, secrets.token_urlsafe(16)
        self._interface = initial_interface(local_interfaces(control_address), network, control_address)
        self._file = Path(upstream.socket_folder(), f"interface-{secrets.token_hex(4)}")
        self._logged = ""
        self._closed = False

    def __enter__(self) -> ProbeServer:
        self._publish(self._interface)
        if self._network is not None:
            self._log(f'monarch.network = "{self._network}"')
        address = ipaddress.ip_address(self._address)
        family = socket.AF_INET if address.version == 4 else socket.AF_INET6
        bind = self._address if address.is_loopback else ""
        self._listener = socket.create_server((bind, 0), family=family, backlog=socket.SOMAXCONN)
        self.probe = Probe(self._address, self._listener.getsockname()[1], self._key)
        start(self._accept, "probe server")
        return self

    def __exit__(self, *_: object) -> None:
        self._closed = True
        with self._listener, contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the accepting thread
        self._file.unlink(missing_ok=True)

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables for this host's ranks, except those that the user has set."""
        defaults = {GLOO_INTERFACE: self._interface.name}  # the hostname may resolve to loopback
        if self._network is not None:
            defaults["NCCL_SOCKET_IFNAME"] = f"={self._interface.name}"  # without "=", the name is a prefix
        unset = {name: value for name, value in defaults.items() if value and name not in os.environ}
        return {**unset, CHOICE_FILE: str(self._file)}

    def _accept(self) -> None:
        while not self._closed:
            try:
                start(functools.partial(self._serve, self._listener.accept()[0]), "probe request")
            except OSError:  # closed, or out of file descriptors
                time.sleep(0.1)

    def _serve(self, connection: socket.socket) -> None:
        with connection, connection.makefile("rb") as reader, contextlib.suppress(OSError, ValueError, TypeError):
            connection.settimeout(LINK_SECONDS)
            key, request, arguments = json.loads(reader.readline(BLOCK_BYTES))
            if not hmac.compare_digest(key, self._key):
                return
            connection.sendall(json.dumps(self._answer(request, arguments)).encode() + b"\n")
            if request == "echo":
                while ping := connection.recv(1):
                    connection.sendall(ping)
            elif request == "stream":
                block = bytes(BLOCK_BYTES)
                while not self._closed:  # the client ends it by closing the connection
                    connection.send(block)

    def _answer(self, request: str, arguments: dict[str, Any]) -> Any:
        match request, arguments:
            case "echo", _:
                return "." * GREETING_BYTES
            case "interfaces", _:
                return local_interfaces(self._address)
            case "data address", _:
                return self._interface.address
            case "use", {"interface": interface, "reason": reason}:
                if (chosen := Interface(*interface)) != self._interface:
                    self._publish(chosen)
                self._log(reason)
                return True
            case "links", {"peers": peers, "timed": timed}:
                links = [start(functools.partial(measure, Probe(*peer), timed=timed)) for peer in peers]
                return [link.result() for link in links]
            case "stacks", {"pids": pids}:
                return dump_stacks(pids)
        return None

    def _publish(self, interface: Interface) -> None:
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
