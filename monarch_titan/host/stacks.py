"""Python stacks of hung ranks: dumping them to the ranks' logs, and comparing them.

``faulthandler`` writes them from a signal handler, which needs neither the interpreter lock nor ptrace.
"""

from __future__ import annotations

import faulthandler
import functools
import itertools
import os
import re
import signal
import sysconfig
import time
from collections.abc import Mapping
from concurrent.futures import wait
from pathlib import Path

import psutil

from monarch_titan.runtime.tasks import start
from monarch_titan.runtime.timeouts import STACK_SECONDS

DUMP_SIGNAL = signal.SIGRTMIN + 4
"""A real-time signal, because schedulers and libraries use SIGUSR1 and SIGUSR2."""

HEADING = "The replica has hung. Python stacks of this rank:"
POLL_SECONDS = 0.05
SHOWN_GROUPS = 3
SHOWN_RANKS = 4
SHOWN_FRAMES = 4

FRAME = re.compile(r'^  File "(.*)", line (\S+) in (.*)$', re.MULTILINE)
TRAINING_THREAD = re.compile(r'replica/trainer\.py", line \d+ in _train\n|^  \.\.\.\n', re.MULTILINE)
"""The outermost frame of the training thread, or the mark of a stack that was cut off after 100 frames."""

STOPPED = "stopped by a signal"
MISSING = "without a stack"

Frame = tuple[str, str, str]
"""File, line and function."""


def enable_dumps() -> None:
    """Let ``dump_stacks`` work on this process. Call it before the output is redirected to the rank's log."""
    faulthandler.register(DUMP_SIGNAL, file=2, all_threads=True)


def dump_stacks(pids: list[int]) -> list[str]:
    """Make ranks on this host log all their stacks. Return each training thread's stack, or STOPPED or MISSING."""
    deadline = time.monotonic() + STACK_SECONDS
    dumps = [start(functools.partial(_dump, pid, deadline)) for pid in pids]  # the log's file system may hang, too
    wait(dumps, STACK_SECONDS)
    return [dump.result() if dump.done() and dump.exception() is None else MISSING for dump in dumps]


def _dump(pid: int, deadline: float) -> str:
    # Only the rank's own host sees its latest writes to a network file system.
    stderr = Path(f"/proc/{pid}/fd/2")
    if not re.match(r"rank_\d+\.log", stderr.readlink().name):
        return MISSING  # it has no handler, so the signal would kill it
    if psutil.Process(pid).status() == psutil.STATUS_STOPPED:
        return STOPPED
    with stderr.open("a+b", buffering=0) as log:
        log.write(f"{HEADING}\n".encode())
        os.kill(pid, DUMP_SIGNAL)
        text = ""
        while time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            text += log.readall().decode(errors="replace")
            threads = text.split("(most recent call first):\n")[1:]
            if stack := next(filter(TRAINING_THREAD.search, threads), None):
                time.sleep(POLL_SECONDS)  # the remaining threads follow
                return "\n".join(frame[0] for frame in FRAME.finditer(stack))
    return MISSING


def compare(stacks: Mapping[int, str]) -> tuple[int | None, str]:
    """Return the only rank whose stack differs from the others', if there is one, and a line with the ranks' places."""
    groups: dict[str, list[int]] = {}
    for rank, stack in sorted(stacks.items()):
        groups.setdefault(stack, []).append(rank)
    weight = {stack: (len(ranks), _in_collective(stack), bool(_frames(stack))) for stack, ranks in groups.items()}
    usual, *others = sorted(groups, key=weight.__getitem__, reverse=True)
    if not others:
        return None, f"{'it was' if len(stacks) == 1 else f'all {len(stacks)} ranks were'} {_place(usual, usual)}"
    others.sort(key=weight.__getitem__)
    count = len(groups[usual])
    subject = f"rank {groups[usual][0]} was" if count == 1 else f"{count} of {len(stacks)} ranks were"
    phrases = [f"{subject} {_place(usual, others[0])}"]
    phrases += [f"{_ranks(groups[stack])} {_place(stack, usual)}" for stack in others[: SHOWN_GROUPS - 1]]
    if hidden := sum(len(groups[stack]) for stack in others[SHOWN_GROUPS - 1 :]):
        phrases.append(f"{hidden} more elsewhere")
    # Pipeline stages wait in different places, so the odd rank need not be the only one outside the largest group.
    odd, runner_up = [*others, usual][:2]
    stands_out = len(groups[odd]) == 1 and weight[odd] < weight[runner_up] and usual != MISSING
    return groups[odd][0] if stands_out else None, ", ".join(phrases)


def innermost(stack: str) -> list[str]:
    """Return the first lines of a stack, for a failure report."""
    return [frame[0].strip() for frame in FRAME.finditer(stack)][:SHOWN_FRAMES]


def _frames(stack: str) -> list[Frame]:
    """Return the frames outside the standard library and torch's dispatcher, innermost first."""
    library = f"{sysconfig.get_path('stdlib')}/"
    frames = [frame for frame in FRAME.findall(stack) if not frame[0].endswith("/torch/_ops.py")]
    return [frame for frame in frames if not frame[0].startswith(library) or "-packages/" in frame[0]]


def _in_collective(stack: str) -> bool:
    """Return whether a rank seems to wait for other ranks."""
    in_torch = itertools.takewhile(lambda frame: "/torch/" in frame[0], _frames(stack))
    return any("/torch/distributed/" in file for file, _, _ in in_torch)


def _place(stack: str, other: str) -> str:
    """Name the innermost frame, and the first frame outside torch that differs from the other stack."""
    if not (frames := _frames(stack)):
        return STOPPED if stack == STOPPED else MISSING
    first = next((index for index, (a, b) in enumerate(zip(frames, _frames(other), strict=False)) if a != b), 0)
    first = next((index for index in range(first, len(frames)) if "/torch/" not in frames[index][0]), first)
    shown = [frames[0], frames[first]] if first else frames[:1]
    return "in " + " under ".join(f"{function} ({Path(file).name}:{line})" for file, line, function in shown)


def _ranks(ranks: list[int]) -> str:
    more = f" and {len(ranks) - SHOWN_RANKS} more" if len(ranks) > SHOWN_RANKS else ""
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks[:SHOWN_RANKS]))}{more}"
