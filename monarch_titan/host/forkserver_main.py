"""The fork server's process: imports modules once, then forks a Monarch proc for each client that connects.

:class:`monarch_titan.host.forkserver.ForkServer` starts it as ``python -m ... SOCKET MODULE...``. Standard input is
one end of a socket pair, over which the server reports readiness and exit codes and notices its owner's exit.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import importlib
import logging
import multiprocessing
import os
import runpy
import select
import selectors
import signal
import socket
import sys
import threading
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from functools import partial
from io import FileIO
from pathlib import Path
from typing import NoReturn, cast

from setproctitle import getproctitle

from monarch_titan import upstream
from monarch_titan.errors import message_of
from monarch_titan.host.forkserver import MODULE_VARIABLE, READY, START_VARIABLE, ForkServerError
from monarch_titan.host.forkserver_client import POLL_SECONDS, SessionCleaner, send_number
from monarch_titan.host.processes import end_with_parent
from monarch_titan.runtime import stop_signals
from monarch_titan.runtime.file_io import raise_open_file_limit
from monarch_titan.runtime.timeouts import GPU_CHECK_SECONDS

logger = logging.getLogger(__name__)

PRELOAD_ENVIRONMENT = {
    "JE_ARROW_MALLOC_CONF": "background_thread:false",  # pyarrow's allocator starts a thread when it is loaded
    "OMP_NUM_THREADS": "1",  # and so do the linear algebra libraries
}
REQUEST_SECONDS = 5.0


@dataclass(kw_only=True, slots=True, frozen=True)
class ForkRequest:
    """Working directory, environment and streams that a client passes to its proc."""

    folder: bytes
    environment: dict[bytes, bytes]
    streams: list[int]
    """File descriptors of standard input, output and error."""

    @classmethod
    def receive(cls, connection: socket.socket) -> ForkRequest:
        """Read the message of the client's ``send_request``. Raises OSError if the client dies or stalls."""
        header, streams, _, _ = socket.recv_fds(connection, 4, 3)
        try:
            folder, *variables = read_exactly(connection, int.from_bytes(header, "big")).split(b"\0")
        except OSError:
            close_all(streams)
            raise
        return cls(folder=folder, environment=dict(v.split(b"=", 1) for v in variables), streams=streams)


def read_exactly(connection: socket.socket, size: int) -> bytes:
    """Read ``size`` bytes, at least one. Raises ConnectionError if the connection closes first."""
    body = b""
    while not body or len(body) < size:
        chunk = connection.recv(size - len(body))
        if not chunk:
            raise ConnectionAbortedError("the client died before its request was complete")
        body += chunk
    return body


def close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


@dataclass(kw_only=True, slots=True)
class ForkedProc:
    """A forked proc and the client that stands in for it."""

    pid: int
    pidfd: FileIO
    """Becomes readable when the proc exits."""
    client: socket.socket
    start: str
    """Its value of ``START_VARIABLE``."""
    reaped: bool = False


class ForkListener:
    """Forks procs and ties their lifetimes to their clients, in a single-threaded poll loop."""

    def __init__(self, lifeline: socket.socket, listener: socket.socket) -> None:
        self.lifeline = lifeline
        self.pid = os.getpid()
        self.orphaned = False
        self.procs: list[ForkedProc] = []
        self.leftovers: list[SessionCleaner] = []
        # Not epoll: its kernel object would be shared with the forked procs.
        self.events = selectors.PollSelector()
        self.events.register(lifeline, selectors.EVENT_READ, self._owner_exited)
        self.events.register(listener, selectors.EVENT_READ, partial(self._accept, listener))

    def serve(self) -> None:
        """Fork procs until the owner exits, then kill the remaining procs."""
        while not self.orphaned:
            for key, _ in self.events.select(POLL_SECONDS if self.leftovers else None):
                key.data()
            self.leftovers = [each for each in self.leftovers if not each.poll()]
        for proc in self.procs:
            os.kill(proc.pid, signal.SIGKILL)  # a new proc may not lead its session yet
            self.leftovers.append(SessionCleaner(proc.pid))
        for each in self.leftovers:
            each.wait()
        for proc in self.procs:
            os.waitpid(proc.pid, 0)

    def _owner_exited(self) -> None:
        self.orphaned = True

    def _accept(self, listener: socket.socket) -> None:
        client, _ = listener.accept()
        client.settimeout(REQUEST_SECONDS)  # a stopped client must not hold up the others
        try:
            proc = self._fork(client)
        except OSError as error:
            logger.warning("could not fork a proc: %s", error)
            client.close()
            return
        self.procs.append(proc)
        send_number(client, proc.pid)
        self.events.register(proc.pidfd, selectors.EVENT_READ, partial(self._proc_exited, proc))
        self.events.register(client, selectors.EVENT_READ, partial(self._forward_signals, proc))

    def _fork(self, client: socket.socket) -> ForkedProc:
        request = ForkRequest.receive(client)
        try:
            pid = os.fork()
            if pid == 0:
                client.close()
                become_proc(request, self)
        finally:
            close_all(request.streams)
        start = request.environment.get(START_VARIABLE.encode(), b"").decode()
        return ForkedProc(pid=pid, pidfd=FileIO(upstream.pidfd_open(pid)), client=client, start=start)

    def _proc_exited(self, proc: ForkedProc) -> None:
        """Kill what a proc has started, reap it, and send its exit code to its client and to the owner."""
        self.leftovers.append(SessionCleaner(proc.pid))  # once it is reaped, another process may get its id
        _, status = os.waitpid(proc.pid, 0)
        proc.reaped = True
        self.procs.remove(proc)
        self.events.unregister(proc.pidfd)
        proc.pidfd.close()
        code = os.waitstatus_to_exitcode(status)
        send_number(proc.client, code)
        with contextlib.suppress(OSError):  # never block on an owner that does not read
            self.lifeline.send(f"{proc.pid} {code} {proc.start}\n".encode(), socket.MSG_DONTWAIT)

    def _forward_signals(self, proc: ForkedProc) -> None:
        """Forward a client's signals to its proc, and kill the proc if the client has died."""
        try:
            signals = proc.client.recv(64)
        except ConnectionResetError:
            signals = b""
        if not signals:
            self.events.unregister(proc.client)
            proc.client.close()
        if not proc.reaped:
            for number in signals or [signal.SIGKILL]:
                os.kill(proc.pid, number)

    def close_in_fork(self) -> None:
        """Close the server's descriptors in a proc, where open duplicates would hide an exit from other clients."""
        for key in list(self.events.get_map().values()):
            cast(socket.socket | FileIO, key.fileobj).close()


def become_proc(request: ForkRequest, server: ForkListener) -> NoReturn:
    """Turn a fork of the server into the requested proc.

    The proc ends with ``os._exit``, because a normal exit would also run the server's exit handlers.
    """
    code = 1
    try:
        os.setsid()
        end_with_parent()
        if os.getppid() == server.pid:  # otherwise the server died before the call above
            server.close_in_fork()
            for each in server.leftovers:  # the dataloader workers of a dead rank keep its GPU's memory
                each.wait()
            code = run_proc(request)
            logging.shutdown()
            sys.stdout.flush()
            sys.stderr.flush()
    finally:
        os._exit(code)


def run_proc(request: ForkRequest) -> int:
    """Run Monarch's main, or the requested module, in the client's environment; return the exit code."""
    from monarch_titan.upstream import monarch_bootstrap_main

    try:
        apply_request(request)
        reseed()
        if module := os.environ.pop(MODULE_VARIABLE, ""):
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        else:
            stop_signals.defer_to_owner()
            monarch_bootstrap_main()
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else int(stop.code is not None)
    except BaseException as error:  # as the interpreter does at the end of a main
        sys.excepthook(type(error), error, error.__traceback__)
        return 1
    return 0


def apply_request(request: ForkRequest) -> None:
    """Give this process the client's streams, environment, working directory and import path."""
    for target, stream in enumerate(request.streams):
        os.dup2(stream, target)
    close_all(request.streams)
    os.environb.clear()
    os.environb.update(request.environment)
    os.chdir(request.folder)
    sys.argv = ["monarch_bootstrap"]
    paths = [os.getcwd(), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    sys.path[:] = dict.fromkeys([*paths, *sys.path])
    # As in Monarch's own main. A rank undoes this once it has made forks safe (rank_forks.py).
    multiprocessing.set_start_method("forkserver", force=True)


def reseed() -> None:
    """Set torch's thread count from the environment, and give this proc its own random seeds."""
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed()
    if torch := sys.modules.get("torch"):
        threads = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
        torch.set_num_threads(int(threads or len(os.sched_getaffinity(0))))
        torch.seed()


def preload(modules: Sequence[str]) -> None:
    """Import the modules and check that this process can be forked; raises ForkServerError."""
    gc.disable()  # its passes over the new objects would find almost no garbage
    for name in modules:
        try:
            importlib.import_module(name)
        except ImportError as error:
            raise ForkServerError(f"import of {name} failed: {message_of(error)}") from error
    if obstacle := _obstacle_to_forks():
        raise ForkServerError(f"importing {', '.join(modules)} {obstacle}")
    gc.freeze()  # the collector would write to, and so unshare, the memory that procs inherit
    gc.enable()


def _obstacle_to_forks() -> str:
    """Return what the imports have done that a fork would not survive, or ""."""
    if "monarch" in sys.modules:
        return "imports monarch, whose threads do not survive a fork"
    has_torch = "torch" in sys.modules
    tasks = [task for task in Path("/proc/self/task").iterdir() if int(task.name) != os.getpid()]
    of_python = {str(thread.native_id): thread.name for thread in threading.enumerate()}
    names = ", ".join(of_python.get(task.name) or (task / "comm").read_text().strip() for task in tasks)
    if has_torch and not upstream.can_be_forked(GPU_CHECK_SECONDS):
        return "initializes the GPU, which a fork then cannot use"
    if not tasks:
        return ""
    all_are_native = len(of_python) == 1
    if all_are_native and has_torch and upstream.fork_computes_on_gpu(GPU_CHECK_SECONDS):
        return ""
    return f"started threads, which do not survive a fork: {names}"


@contextlib.contextmanager
def exit_when_closed(lifeline: socket.socket) -> Generator[None, None, None]:
    """Exit as soon as the other end of the socket pair closes, even while the block is busy."""
    signal.signal(signal.SIGIO, lambda *_: sys.exit("the fork server's owner has exited"))
    flags = fcntl.fcntl(lifeline, fcntl.F_GETFL)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, flags | os.O_ASYNC)
    try:
        if select.select([lifeline], [], [], 0)[0]:  # closed before SIGIO was enabled
            sys.exit("the fork server's owner has exited")
        yield
    finally:
        fcntl.fcntl(lifeline, fcntl.F_SETFL, flags)
        signal.signal(signal.SIGIO, signal.SIG_DFL)


def main(path: str, *modules: str) -> int:
    """Serve on a new socket at ``path`` until the owner exits, then remove the socket and its folder."""
    stop_signals.defer_to_owner()
    raise_open_file_limit()  # an early server starts before its owner does so
    lifeline = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "rb") as devnull:
        os.dup2(devnull.fileno(), 0)
    getproctitle()  # locates the title by way of the original environment, which procs replace
    os.environ.update(PRELOAD_ENVIRONMENT)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    listener.listen(128)  # clients that come early wait
    try:
        with exit_when_closed(lifeline):
            preload(modules)
        sys.stdout.flush()  # or each proc would print it again
        lifeline.send(READY)
        ForkListener(lifeline, listener).serve()
    except ForkServerError as error:
        lifeline.send(str(error).encode())
        return 1
    finally:
        os.unlink(path)
        with contextlib.suppress(OSError):
            os.rmdir(os.path.dirname(path))
    return 0


if __name__ == "__main__":
    # Not sys.exit: finalizing the modules is slow, and some of them print warnings.
    os._exit(main(*sys.argv[1:]))
