"""Stacks of hung ranks: dumping them from real processes, and finding the odd rank."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Generator
from pathlib import Path

import pytest

from monarch_titan.host import stacks
from monarch_titan.host.stacks import MISSING, STOPPED, compare, dump_stacks

RANK = """
import ctypes, sys
from monarch_titan.host.stacks import enable_dumps
def frozen(depth):
    if depth:
        frozen(depth - 1)
    print(flush=True)
    while True:
        ctypes.PyDLL(None).sleep(1000)  # holds the interpreter lock
def _train():
    enable_dumps()
    frozen(int(sys.argv[1]))
_train()
"""


@contextlib.contextmanager
def rank(log: Path, depth: int = 0) -> Generator[int]:
    command = [sys.executable, "-c", f"exec(compile({RANK!r}, 'replica/trainer.py', 'exec'))", str(depth)]
    with (
        log.open("a", encoding="utf-8") as file,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=file) as process,
    ):
        try:
            assert process.stdout is not None and process.stdout.readline()
            yield process.pid
        finally:
            process.kill()


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stacks, "STACK_SECONDS", 60)


@pytest.mark.parametrize("depth", [0, 150])
def test_frozen_rank_logs_its_current_stack(tmp_path: Path, depth: int) -> None:
    log = tmp_path / "rank_0.log"
    log.write_text('Thread 1 (most recent call first):\n  File "replica/trainer.py", line 1 in _train\n')
    with rank(log, depth) as pid:
        (found,) = dump_stacks([pid])
    assert compare({0: found})[1].startswith("it was in frozen (trainer.py:")
    assert found in log.read_text()


def test_stopped_ranks_and_other_processes_get_no_signal(tmp_path: Path) -> None:
    with rank(tmp_path / "rank_0.log") as stopped, rank(tmp_path / "other.log") as other:
        os.kill(stopped, signal.SIGSTOP)
        os.waitpid(stopped, os.WUNTRACED)
        assert dump_stacks([stopped, other]) == [STOPPED, MISSING]
    assert not (tmp_path / "other.log").read_text()


def stack(*frames: tuple[str, str]) -> str:
    return "\n".join(f'  File "{file}", line 7 in {function}' for file, function in frames)


REDUCE = ("/site-packages/torch/distributed/c10d.py", "all_reduce")
WAITS, LOGS = (
    stack(("/site-packages/torch/_ops.py", "__call__"), REDUCE, ("/a.py", "step")),
    stack(REDUCE, ("/b.py", "log")),
)
READS = stack((threading.__file__, "wait"), ("/data.py", "read"))
IN_REDUCE, IN_READ = "in all_reduce (c10d.py:7) under step (a.py:7)", "in read (data.py:7)"


@pytest.mark.parametrize(
    ("ranks", "odd", "line"),
    [
        ([WAITS, WAITS], None, f"all 2 ranks were {IN_REDUCE}"),
        ([WAITS, READS, WAITS], 1, f"2 of 3 ranks were {IN_REDUCE}, rank 1 {IN_READ}"),
        ([READS, WAITS], 0, f"rank 1 was {IN_REDUCE}, rank 0 {IN_READ}"),
        ([STOPPED, READS], 0, f"rank 1 was {IN_READ}, rank 0 stopped by a signal"),
        ([WAITS, LOGS], None, f"rank 0 was {IN_REDUCE}, rank 1 in all_reduce (c10d.py:7) under log (b.py:7)"),
        ([WAITS, MISSING, MISSING], None, f"2 of 3 ranks were without a stack, rank 0 {IN_REDUCE}"),
        ([READS] * 6 + [WAITS] * 9, None, f"9 of 15 ranks were {IN_REDUCE}, ranks 0, 1, 2, 3 and 2 more {IN_READ}"),
    ],
)
def test_line_names_the_places_and_the_odd_rank(ranks: list[str], odd: int | None, line: str) -> None:
    assert compare(dict(enumerate(ranks))) == (odd, line)


def test_odd_rank_is_found_among_pipeline_stages() -> None:
    assert compare(dict(enumerate([WAITS, WAITS, WAITS, LOGS, READS, LOGS])))[0] == 4
