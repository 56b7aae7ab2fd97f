"""Proxy for a forked proc: the child process that Monarch starts and watches.

Monarch runs this file by its path with ``python -I -S``, once per proc. The client requests the real proc from the fork
server, forwards its environment, working directory, standard streams and signals, and exits with the proc's exit code
or signal. To stay at 10 MB and 10 ms, it imports only a few standard modules and nothing from this package.
So the code that it shares with the server is here.
"""

import contextlib
import os
import resource
import signal
import socket
import sys
import time

FORWARDED = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)

FOLDER_VARIABLE = "MONARCH_TITAN_WORKING_FOLDER"
"""Environment variable with the path of the folder in which the proc works."""

NUMBER_BYTES = 4

CLEANUP_SECONDS = 2.0
EXIT_SECONDS = 30.0
"""The longest wait for killed processes. One that is stuck in I/O may never end."""
POLL_SECONDS = 0.02


def run_proc(server: str) -> int:
    """Run a proc through the server at this socket; return its exit code, which is negative for a signal."""
    # This process has inherited its folder, which a new clone may have replaced since.
    folder = os.environb.pop(FOLDER_VARIABLE.encode(), b"")
    if not os.path.isdir(folder):  # it was renamed
        folder = os.getcwdb()
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(server)
        send_request(connection, folder)
    except OSError as error:
        sys.exit(f"no fork server at {server}: {error.strerror}")
    for number in FORWARDED:
        signal.signal(number, lambda signum, _: connection.send(bytes([signum])))
    pid = _receive_number(connection)
    if (code := _receive_number(connection)) is not None:
        return code
    if pid is not None:  # the server is dead, and the kernel kills only the proc itself
        SessionCleaner(pid).wait()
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


class SessionCleaner:
    """Kills all that the leader of a session has started, except programs that have begun a session of their own.

    Killing a process group would miss programs such as ``timeout``, which lead their own group. A process that ignores
    SIGTERM is only killed by ``poll``, after ``CLEANUP_SECONDS``: Python's resource tracker is one, which frees shared
    memory once the others have died.
    """

    def __init__(self, leader: int) -> None:
        self._session = leader
        self._began = time.monotonic()
        self._members: set[int] = set()
        self._kill(spares=True)

    def poll(self) -> bool:
        """Return whether all have ended, and so have freed their GPU, or have had ``EXIT_SECONDS`` for that."""
        if not any(map(self._is_running, self._members)):  # the session's id may belong to another by now
            return True
        waited = time.monotonic() - self._began
        if waited >= CLEANUP_SECONDS:
            self._kill(spares=False)
        return waited >= EXIT_SECONDS

    def wait(self) -> None:
        while not self.poll():
            time.sleep(POLL_SECONDS)

    def _kill(self, *, spares: bool) -> None:
        seen: set[int] = set()
        has_killed = True
        while has_killed:  # a process may have forked just before
            has_killed = False
            pids = set(map(int, filter(str.isdigit, os.listdir("/proc"))))
            for pid in filter(self._is_running, pids - seen):
                seen.add(pid)
                with contextlib.suppress(OSError):
                    if not (spares and _ignores_sigterm(pid)):
                        os.kill(pid, signal.SIGKILL)
                        has_killed = True
        self._members |= seen

    def _is_running(self, pid: int) -> bool:
        """Return whether a process is a living member of the session. Its first thread may end before the others."""
        try:
            if os.getsid(pid) != self._session:
                return False
            status = _status(pid)
        except OSError:
            return False
        return "zombie" not in status["State"] or int(status["Threads"]) > 1


def _ignores_sigterm(pid: int) -> bool:
    ignored = int(_status(pid).get("SigIgn", "0"), 16)
    return bool(ignored & 1 << (signal.SIGTERM - 1))


def _status(pid: int) -> dict[str, str]:
    with open(f"/proc/{pid}/status", encoding="latin-1", newline="\n") as file:
        return dict(line.split(":", 1) for line in file)


def send_request(connection: socket.socket, folder: bytes) -> None:
    """Send the length of the request with the standard streams, then the working directory and the environment.

    The fields are joined by zero bytes, which neither a path nor a variable can hold.
    """
    variables = (name + b"=" + value for name, value in os.environb.items())
    request = b"\0".join([folder, *variables])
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
