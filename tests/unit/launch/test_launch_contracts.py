"""Ports that are found long before somebody serves them."""

import socket
import struct

import pytest

from monarch_titan.launch.contracts import other_reserved_port, reserved_port

IP_LOCAL_PORT_RANGE = 51  # of Linux 6.3 on; Python has no name for it


def only(port):
    """A socket that can have no other port."""
    other = socket.socket()
    other.setsockopt(socket.IPPROTO_IP, IP_LOCAL_PORT_RANGE, struct.pack("I", port << 16 | port))
    return other


@pytest.mark.parametrize("address", ["", "127.0.0.1"])
def test_goes_to_nobody_who_takes_any(address):
    port, reserved = reserved_port(address)
    with socket.create_server(("127.0.0.1", 0)) as elsewhere:
        for taken in (lambda taker: taker.bind((address, 0)), lambda taker: taker.connect(elsewhere.getsockname())):
            with only(port) as taker, pytest.raises(OSError, match=r"[Aa]ddress"):
                taken(taker)
    reserved.close()
    with only(port) as taker:
        taker.bind((address, 0))


def test_other_port_is_none_of_the_used_ones():
    used = {port for port in range(1 << 16) if port % 100 != 1}
    for _ in range(5):
        port, reserved = other_reserved_port("127.0.0.1", used)
        with reserved:
            assert port % 100 == 1 and reserved.getsockname()[1] == port


@pytest.mark.parametrize("address", ["", "127.0.0.1"])
def test_whoever_names_it_serves_it_again_and_again(address):
    port, reserved = reserved_port(address)
    with reserved:
        for _ in range(2):
            with (
                socket.create_server((address, port)) as server,
                socket.create_connection(("127.0.0.1", port)) as client,
            ):
                server.accept()[0].sendall(b"served")
                assert client.recv(6) == b"served"
