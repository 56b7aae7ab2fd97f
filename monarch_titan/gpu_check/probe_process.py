"""A subprocess for GPU probes, so that a crash or hang does not affect the caller."""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import multiprocessing.util
import os
import signal
import tempfile
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from monarch_titan import upstream
from monarch_titan.errors import one_line
from monarch_titan.gpu_check import devices
from monarch_titan.host.processes import describe_exit

T = TypeVar("T")


class ProbeFailed(RuntimeError):
    """A probe raised an exception, crashed or timed out; the message says which."""


class NotFinished(ProbeFailed):
    """A training has reached its time limit. A healthy host may be that slow to compile."""


class ProbeProcess:
    """Calls functions in a subprocess, which is restarted after a crash or timeout.

    Args:
        log: file for the subprocess's output.
        environment: additional environment variables.
    """

    def __init__(self, log: Path, environment: Mapping[str, str]) -> None:
        self._log = log
        self._environment = environment
        self._process: multiprocessing.process.BaseProcess | None = None

    def __enter__(self) -> ProbeProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def call(self, seconds: float, function: Callable[..., T], *arguments: object) -> T:
        """Call a function and return its result. Raises ProbeFailed on failure or after ``seconds``."""
        self.submit(function, *arguments)
        return self.result(seconds)

    def submit(self, function: Callable[..., object], *arguments: object) -> None:
        """Start a call without waiting for its result."""
        if self._process is None:
            # The fork server has imported torch but has not initialized a GPU.
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload([devices.__name__])
            self._connection, child_end = context.Pipe()
            process = context.Process(target=_serve, args=(child_end, self._log, self._environment), daemon=True)
            _place_socket_of_fork_server()
            process.start()
            self._process = process
            child_end.close()
        self._connection.send((function, arguments))

    def result(self, seconds: float) -> Any:
        """Wait for the result of the last submitted call; see :meth:`call`."""
        assert self._process is not None
        reason = f"no answer within {seconds:g} s"
        if self._connection.poll(seconds):
            with contextlib.suppress(EOFError, ConnectionResetError):
                result, error = self._connection.recv()
                if error is None:
                    return result
                raise ProbeFailed(error)
            self._process.join(5)
            reason = describe_exit(self._process.exitcode or 0)
        self.stop()
        raise ProbeFailed(reason)

    def stop(self) -> None:
        """Kill the subprocess; the next call starts a new one."""
        if self._process is not None:
            self._process.kill()
            self._process.join()
            self._connection.close()
            self._process = None


@functools.cache
def _place_socket_of_fork_server() -> None:
    """Let multiprocessing make its folder beside ours. The path of a job's TMPDIR is often too long for a socket."""
    before = tempfile.tempdir
    tempfile.tempdir = os.path.dirname(upstream.socket_folder())
    try:
        multiprocessing.util.get_temp_dir()
    finally:
        tempfile.tempdir = before


def _serve(connection: Connection, log: Path, environment: Mapping[str, str]) -> None:
    """Run calls until the parent closes the connection."""
    os.environ.update(environment)  # before any GPU is initialized
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C also reaches the parent, which handles it
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    with contextlib.suppress(EOFError):
        while True:
            function, arguments = connection.recv()
            try:
                result = function(*arguments), None
            except Exception as error:  # noqa: BLE001 (reported to the parent)
                result = None, one_line(error)
            connection.send(result)
