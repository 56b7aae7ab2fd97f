"""The listening socket of the servers that send states and copies to other hosts."""

from __future__ import annotations

import socket

from monarch_titan import upstream


def listening_socket(hostname: str) -> socket.socket:
    """Listen on a free port of all interfaces, or only of the loopback interface if ``hostname`` is its address."""
    if hostname == upstream.LOOPBACK:
        return socket.create_server((hostname, 0))
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", 0))
