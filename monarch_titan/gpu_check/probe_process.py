"""A process that is asked about accelerators: one that dies there, or hangs, takes nobody along."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from monarch_titan import upstream
from monarch_titan.errors import one_line
from monarch_titan.gpu_check import devices

T = TypeVar("T")


class NoAnswer(RuntimeError):
    """What was asked raised something, ended its process or took too long; the message says which."""


class Prober:
    """Calls functions in a process of its own, and after one that has died or hung in a new one.

    Args:
        log: receives what the process prints.
        environment: variables that it has besides ours.
    """

    def __init__(self, log: Path, environment: Mapping[str, str]) -> None:
        self._log, self._environment = log, environment
        self._process: multiprocessing.process.BaseProcess | None = None

    def __enter__(self) -> Prober:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def call(self, seconds: float, function: Callable[..., T], *arguments: object) -> T:
        """What the function returns. Raises NoAnswer when there is none after so many seconds."""
        self.ask(function, *arguments)
        return self.answer(seconds)

    def ask(self, function: Callable[..., object], *arguments: object) -> None:
        """Have a function called, and do not wait for it."""
        if self._process is None:
            # Forked from a process that has imported torch and touched no accelerator.
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload([devices.__name__])
            self._own, theirs = context.Pipe()
            self._process = context.Process(target=_serve, args=(theirs, self._log, self._environment), daemon=True)
            self._process.start()
            theirs.close()
        self._own.send((function, arguments))

    def answer(self, seconds: float) -> Any:
        """What the function that was asked for last returns; see :meth:`call`."""
        assert self._process is not None
        why = f"no answer within {seconds:g} s"
        if self._own.poll(seconds):
            with contextlib.suppress(EOFError, ConnectionResetError):
                result, error = self._own.recv()
                if error is None:
                    return result
                raise NoAnswer(error)
            self._process.join(5)
            why = upstream.describe_exit(self._process.exitcode or 0)
        self.stop()
        raise NoAnswer(why)

    def stop(self) -> None:
        """End the process; the next question starts another."""
        if self._process is not None:
            self._process.kill()
            self._process.join()
            self._own.close()
            self._process = None


def _serve(asked: Connection, log: Path, environment: Mapping[str, str]) -> None:
    """Answer until nobody asks any more."""
    os.environ.update(environment)  # before an accelerator is touched
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # of a terminal: who asks is told, too
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    with contextlib.suppress(EOFError):
        while True:
            function, arguments = asked.recv()
            try:
                answer = function(*arguments), None
            except Exception as error:  # noqa: BLE001 (told to whoever asked)
                answer = None, one_line(error)
            asked.send(answer)
