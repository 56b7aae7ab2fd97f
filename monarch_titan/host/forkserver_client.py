"""Proxy for a forked proc: the child process that Monarch starts and watches.

Monarch runs this file by its path with ``python -I -S``, once per proc. The client requests the real proc from the fork
server, forwards its environment, working directory, standard streams and signals, and exits with the proc's exit code
or signal. To stay at 10 MB and 10 ms, it imports only a few standard modules and nothing from this package.
"""

import contextlib
import os
import resource
import signal
import socket
import sys

FORWARDED = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)

NUMBER_BYTES = 4


def run_proc(server: str) -> int:
    """Run a proc through the server at this socket; return its exit code, which is negative for a signal."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(server)
        send_request(connection)
    except OSError as error:
        sys.exit(f"no fork server at {server}: {error.strerror}")
    for number in FORWARDED:
        signal.signal(number, lambda signum, _: connection.send(bytes([signum])))
    pid = _receive_number(connection)
    if (code := _receive_number(connection)) is not None:
        return code
    if pid is not None:  # the server is dead, and the kernel kills only the proc itself
        kill_session(pid)
    return -signal.SIGKILL


def _receive_number(connection: socket.socket) -> int | None:
    """Return the next number of ``send_number``, or None if the server has died."""
    try:
        received = connection.recv(NUMBER_BYTES)
    except ConnectionResetError:
        return None
    return int.from_bytes(received, signed=True) if received else None


def send_number(connection: socket.socket, number: int) -> None:
    """In the server: send a client the id of its proc, or later the exit code."""
    with contextlib.suppress(OSError):  # the client ended first
        connection.send(number.to_bytes(NUMBER_BYTES, signed=True))


def kill_session(leader: int) -> None:
    """Kill all that the leader of a session has started, except programs that have begun a session of their own.

    Killing a process group would miss programs such as ``timeout``, which lead their own group.
    """
    killed: set[int] = set()
    while members := _members(leader) - killed:  # a member may have forked meanwhile
        for pid in members:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        killed |= members


def _members(session: int) -> set[int]:
    members = set()
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if os.getsid(pid) == session:
                members.add(pid)
    return members


def send_request(connection: socket.socket) -> None:
    """Send the length of the request with the standard streams, then the working directory and the environment.

    The fields are joined by zero bytes, which neither a path nor a variable can hold.
    """
    variables = (name + b"=" + value for name, value in os.environb.items())
    request = b"\0".join([os.getcwdb(), *variables])
    socket.send_fds(connection, [len(request).to_bytes(4, "big")], [0, 1, 2])
    connection.sendall(request)


def exit_like_proc(code: int) -> None:
    """Exit with the proc's exit code, or by the signal that killed it."""
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # only the proc should dump core
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    exit_like_proc(run_proc(sys.argv[1] if len(sys.argv) > 1 else os.environ["MONARCH_TITAN_FORK_SERVER"]))
