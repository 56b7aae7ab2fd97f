"""Fork server: one process imports TorchTitan and forks Monarch's procs from it in a fraction of a second.

Importing TorchTitan costs a process about 5 s of CPU time and 600 MB. A forked proc has the modules at once and shares
most of their memory. Three kinds of processes take part, with one file each:

- the owner (the controller or a host agent) holds a :class:`ForkServer`, which starts the server;
- the server (``forkserver_main.py``) imports the modules and forks;
- one client (``forkserver_client.py``) per proc is the proxy that Monarch starts, watches and kills.

The server never outlives its owner, whose exit closes their socket pair, and the kernel kills the procs when the server
dies. A client exits as its proc does, and killing a client kills its proc. Each proc leads a session, whose other
processes are killed when it ends: a dataloader worker or a user's program could keep the memory of a GPU.

GPU drivers do not survive a fork, so the server never initializes a GPU and refuses to start if an import does.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from monarch_titan import upstream
from monarch_titan.runtime.timeouts import FORK_SERVER_STOP_SECONDS, IMPORT_SECONDS

logger = logging.getLogger(__name__)

SERVER = [sys.executable, "-m", "monarch_titan.host.forkserver_main"]
CLIENT = Path(__file__).with_name("forkserver_client.py")
PRELOADED = ("monarch_titan.host.preload",)
"""The modules of a server for trainers."""
SOCKET = "fork"
SOCKET_VARIABLE = "MONARCH_TITAN_FORK_SERVER"
"""Environment variable with the server's socket: each host has its own server, but all hosts get the same command."""
MODULE_VARIABLE = "MONARCH_TITAN_FORKED_MODULE"
"""Environment variable with a module that the fork runs like ``python -m``, instead of Monarch's main."""
START_VARIABLE = "MONARCH_TITAN_START"
"""Environment variable with a word that all procs of one start of a replica share. The server reports it at an exit."""
READY = b"ready"


class ForkServerError(RuntimeError):
    """The fork server cannot serve; the message says why."""


class ForkServer:
    """Starts Monarch's procs by forking a process that has already imported the modules.

    Args:
        modules: modules to import. They must not import monarch, or start a thread that a fork would miss.
        log: file for the server's output; by default it inherits the owner's streams.
    """

    def __init__(self, modules: Sequence[str], log: Path | None = None) -> None:
        self.modules = tuple(modules)
        self.log = log
        self._server: _ServerProcess | None = None
        self._ready = False
        self.was_ready = False
        """Whether the server has ever been ready."""
        self._waiting = asyncio.Lock()

    def start(self) -> None:
        """Start the server and return at once; it is ready some seconds later."""
        self.stop()
        self._server = _ServerProcess(self.modules, self.log)

    def start_without_modules(self) -> None:
        """Start a server that imports nothing. Its procs start slowly, but it still reports their exit codes."""
        self.modules = ()
        self.start()

    def move_log(self, log: Path) -> None:
        """Change the log of a started server. Its output is copied there by ``ready`` and ``stop``."""
        assert self._server is not None
        self.log = self._server.log = log

    @property
    def pid(self) -> int | None:
        """The server's process id, or None if it is not running."""
        return self._server.pid if self._server and self._server.exit_code is None else None

    async def ready(self, timeout: float = IMPORT_SECONDS) -> None:
        """Wait until procs can be forked. Restarts a server that has died since it was last ready.

        Raises:
            ForkServerError: an import failed, made forking unsafe or took longer than ``timeout`` seconds.
        """
        async with self._waiting:
            if self.was_ready and self.pid is None:
                logger.warning("the fork server died; restarting it")
                self.start()
            if self._server is None:
                raise ForkServerError("the fork server was not started")
            if not self._ready:
                try:
                    await self._server.ready(timeout)
                except ForkServerError:
                    if self.was_ready:
                        self.stop()  # the next call starts a new server
                    raise
                self._ready = self.was_ready = True
            self._server.exit_codes()  # unread exit codes would fill the socket

    @property
    def client_command(self) -> list[str]:
        """Command line of a client, which ignores site packages and PYTHON* variables."""
        if self._server is None:
            raise ForkServerError("the fork server was not started")
        return [sys.executable, "-I", "-S", str(CLIENT), self._server.socket]

    async def exit_code(self, pid: int, timeout: float = 5.0) -> int | None:
        """Return a forked proc's exit code as in ``subprocess`` (-9: SIGKILL), or None after ``timeout`` seconds."""
        deadline = asyncio.get_running_loop().time() + timeout
        while self._server is not None:
            if (code := self._server.exit_codes().get(pid)) is not None:
                return code
            if asyncio.get_running_loop().time() > deadline:
                break
            await asyncio.sleep(0.02)
        return None

    async def first_exit(self, start: str) -> int:
        """Wait until a proc with this value of ``START_VARIABLE`` has exited, and return its exit code."""
        while True:
            if self._ready and self._server is not None:  # before that, the socket's next message is for ``ready``
                self._server.exit_codes()
                if (code := self._server.first_exits.get(start)) is not None:
                    return code
            await asyncio.sleep(0.1)

    def stop(self) -> None:
        """Kill the server and all its procs, and wait until they have exited."""
        self._ready = False
        if self._server is not None:
            self._server.stop()
            self._server = None


def bootstrap_command(start: Sequence[str], environment: Mapping[str, str]) -> Any:
    """Build the value of ``spawn_procs(bootstrap_command=...)`` from a client's command line.

    The procs get ``environment``, which comes too late for variables that the server's modules read at import.
    """
    from monarch.actor import default_bootstrap_cmd

    command: Any = default_bootstrap_cmd().with_env(dict(environment))  # Monarch's types lack its attributes
    command.program, *command.args = start
    return command


class _ServerProcess:
    """One server process, its socket and the socket pair by which it notices its owner's exit."""

    def __init__(self, modules: Sequence[str], log: Path | None) -> None:
        self.folder = tempfile.mkdtemp(prefix="fork-", dir=upstream.socket_folder())
        self.socket = os.path.join(self.folder, SOCKET)
        self.log = self._output = log
        self.lifeline, server_end = socket.socketpair()
        self.lifeline.setblocking(False)
        with server_end, open(log or os.devnull, "ab") as output:
            self.process = subprocess.Popen(
                [*SERVER, self.socket, *modules],
                stdin=server_end.fileno(),
                stdout=output if log else None,
                stderr=output if log else None,
                start_new_session=True,  # Ctrl-C reaches the procs through Monarch and their clients
            )
        self.pid = self.process.pid
        self._exit_codes: dict[int, int] = {}
        self.first_exits: dict[str, int] = {}
        self._unread = b""

    def exit_codes(self) -> dict[int, int]:
        """Read new reports from the server; return process id -> exit code for all procs that have exited."""
        with contextlib.suppress(BlockingIOError):
            while received := self.lifeline.recv(65536):
                self._unread += received
        *lines, self._unread = self._unread.split(b"\n")
        for pid, code, start in (line.decode().split(" ") for line in lines):
            self._exit_codes[int(pid)] = int(code)
            self.first_exits.setdefault(start, int(code))
        return self._exit_codes

    @property
    def exit_code(self) -> int | None:
        return self.process.poll()

    async def ready(self, timeout: float) -> None:
        """Wait until the server reports that it is ready. Raises ForkServerError."""
        try:
            async with asyncio.timeout(timeout):
                answer = await asyncio.get_running_loop().sock_recv(self.lifeline, 4096)
        except TimeoutError:
            raise ForkServerError(f"the fork server was not ready after {timeout:g} s") from None
        finally:
            self._copy_output()
        if answer != READY:
            cause = answer.decode() or "it died while importing its modules"
            raise ForkServerError(
                f"the fork server cannot start: {cause}" + (f" (log: {self.log})" if self.log else "")
            )

    def stop(self) -> None:
        self.lifeline.close()
        try:
            self.process.wait(FORK_SERVER_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)
        self._copy_output()

    def _copy_output(self) -> None:
        """Move the output so far to the log, if that has changed since the start."""
        if self._output and self.log and self._output != self.log:
            with contextlib.suppress(OSError), open(self._output, "r+b") as output, open(self.log, "ab") as log:
                log.write(output.read())
                output.truncate(0)
