"""A host's services for the processes of a run. They run in the host agent, or in the controller of a local run."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from pathlib import Path

from monarch_titan import upstream
from monarch_titan.host.forkserver import SOCKET_VARIABLE, ForkServer, ForkServerError
from monarch_titan.host.forkserver_client import FOLDER_VARIABLE
from monarch_titan.host.processes import HUNG
from monarch_titan.host.watchdog import Watchdog
from monarch_titan.snapshots.connection import MessageConnection, ThreadedServer, Verb, listening_socket, socket_path
from monarch_titan.snapshots.store import SnapshotStore

THREADS_OF_A_RANK = 32


class HostServices:
    """Starts a host's processes, tells how they have ended, and keeps their snapshots.

    Every process is a fork of ``fork_server``, even if that has imported nothing: only a parent gets exit codes.

    Args:
        shared: whether several replicas train on this host at once.
        warn: gets the subject and the reason of each fallback, as in ``FallbackUsed``.
    """

    def __init__(self, fork_server: ForkServer, *, shared: bool, warn: Callable[[str, str], None]) -> None:
        self.fork_server = fork_server
        self._warn = warn
        self.working_folder = os.getcwd()
        """The path by which new processes enter their folder."""
        self.server = HostServer(upstream.socket_folder(), SnapshotStore(shared=shared))

    async def start_command(self, *, single_rank: bool, fallback: bool) -> tuple[list[str], dict[str, str]]:
        """Wait for the fork server, and return the command that starts a process, with the variables that it needs.

        Args:
            single_rank: whether this host has only one rank, which may use all cores.
            fallback: if the fork server cannot import its modules, start it without them.

        Raises:
            ForkServerError: the fork server cannot start.
        """
        try:
            await self.fork_server.ready()
        except ForkServerError as error:
            if not fallback:
                raise
            self._warn("fork server", f"restarts are slower, because each process imports its own libraries: {error}")
            self.fork_server.start_without_modules()
            await self.fork_server.ready()
        *command, path = self.fork_server.client_command
        # One thread per rank by default, as under torchrun, or the ranks would compete for the cores.
        threads = {} if single_rank or "OMP_NUM_THREADS" in os.environ else {"OMP_NUM_THREADS": "1"}
        return command, {SOCKET_VARIABLE: path, FOLDER_VARIABLE: self.working_folder, **threads}

    def obstacle(self) -> str:
        """Return the reason why no process can start on this host, if one can be seen."""
        if not os.path.exists(self.server.path):
            folder = os.path.dirname(upstream.socket_folder())
            return f"the run's sockets in the temporary folder {folder} were deleted: set TMPDIR to one that stays"
        if not os.path.isdir(self.working_folder):
            return f"the folder in which the run was started is gone: {self.working_folder}"
        if not _can_start_threads(THREADS_OF_A_RANK):
            return "the limit of threads is reached: raise ulimit -u, or the container's limit of processes"
        return ""

    async def exit_code(self, pid: int) -> int | None:
        """Return a dead process's exit code as in ``subprocess``, or HUNG; None if the fork server does not know it."""
        return HUNG if self.has_hung(pid) else await self.fork_server.exit_code(pid)

    def has_hung(self, pid: int) -> bool:
        """Return whether the watchdog has killed a process."""
        return pid in self.server.watchdog.killed

    def close(self) -> None:
        """Kill all processes, and free the snapshots."""
        self.fork_server.stop()
        self.server.close()


class HostServer:
    """Answers this host's processes on a Unix socket, and other hosts' requests for snapshots over TCP.

    Args:
        folder: the run's socket folder, which only its user can enter.
    """

    def __init__(self, folder: str, store: SnapshotStore) -> None:
        self.path = socket_path(folder)
        self.store = store
        self.watchdog = Watchdog()
        self._network_verbs: dict[str, Verb] = {"labels": store.labels, "read": store.read, "mirror": store.mirror}
        self.verbs: dict[str, Verb] = {
            **self._network_verbs,
            "keep": store.keep,
            "reserve": store.reserve,
            "room": store.room,
            "write": store.write,
            "drop": store.drop,
            "listen": self._listen,
            "watch": self.watchdog.watch,
        }
        """The requests of this host's processes. An agent adds ``follow`` for each of its sessions."""
        self._network: ThreadedServer | None = None
        self._lock = threading.Lock()
        Path(self.path).unlink(missing_ok=True)  # left by a run of this process that was interrupted as it started
        listener = socket.create_server(self.path, family=socket.AF_UNIX, backlog=upstream.LISTEN_BACKLOG)
        self._local = ThreadedServer(listener, "", self.verbs)

    def _listen(self, connection: MessageConnection, host: str, secret: str) -> None:
        """Serve other hosts that know the secret, and reply with the port."""
        with self._lock:
            self._network = self._network or ThreadedServer(listening_socket(host), secret, self._network_verbs)
            self._network.secret = secret  # each controller has its own
        connection.send(port=self._network.port)

    def close(self) -> None:
        """Stop serving and free all snapshots."""
        for server in filter(None, (self._local, self._network)):
            server.close()
        self.store.close()
        Path(self.path).unlink(missing_ok=True)


def _can_start_threads(count: int) -> bool:
    done = threading.Event()
    try:
        for _ in range(count):
            threading.Thread(target=done.wait, daemon=True).start()
    except RuntimeError:
        return False
    finally:
        done.set()
    return True
