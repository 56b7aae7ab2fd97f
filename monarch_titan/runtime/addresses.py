"""IPv4 and IPv6 addresses: their form in URLs, and the local address that leads to other hosts."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Iterable


def bracketed(host: str) -> str:
    """Return a host name or address as a URL needs it: an IPv6 address in brackets."""
    return f"[{host}]" if ":" in host else host


def host_port(host: str, port: int) -> str:
    """Return ``host:port`` for a URL."""
    return f"{bracketed(host)}:{port}"


def is_external(address: str) -> bool:
    """Return whether other hosts can use this IP address. Link-local IPv6 addresses need an interface name."""
    parsed = ipaddress.ip_address(address)
    return not (parsed.is_loopback or (parsed.version == 6 and parsed.is_link_local))


def address_towards(hosts: Iterable[str]) -> str | None:
    """Return this host's external address on the route to the first of ``hosts`` that has one, preferring IPv4.

    Names are resolved, which may block, but no packet is sent to the hosts.
    """
    for host in hosts:
        try:
            targets = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError):
            continue
        for family, kind, _, _, target in sorted(targets, key=lambda each: each[0] != socket.AF_INET):
            with contextlib.suppress(OSError), socket.socket(family, kind) as route:
                route.connect(target)
                if is_external(address := route.getsockname()[0]):
                    return address
    return None


def http_url(address: str, port: int) -> str:
    return f"http://{host_port(address, port)}"
