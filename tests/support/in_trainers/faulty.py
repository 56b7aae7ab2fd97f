"""A dataloader that misbehaves or keeps a record, for tests of what replicas do about it."""

from __future__ import annotations

import ctypes
import itertools
import os
import re
import signal
import subprocess
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from monarch_titan import upstream
from monarch_titan.control.events import LighthouseStarted, ReplicaStarted, from_json
from monarch_titan.diloco.outer_state import OuterState
from monarch_titan.float8.fsdp import MessageLayout
from monarch_titan.rank.process_groups import AbortableGloo, AbortableNCCL
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support.clusters.network import INTERFACE
from tests.support.titan import rows_of

GROUP: Any = AbortableNCCL if upstream.accelerator() == "cuda" else AbortableGloo
"""What replicas are joined by."""

FAULT = re.compile(r"(?P<how>\w+) at (?P<moment>batch|allreduce|exchange|gather|scatter|dispatch) (?P<count>\d+)")


class FaultyDataLoader(LocalTextDataLoader):
    """Fails in one shard, and again in the next life of its process; writes which batches each shard reads."""

    @dataclass(kw_only=True, slots=True)
    class Config(LocalTextDataLoader.Config):
        shard: int = -1
        """The shard that fails; a shard is a rank of a replica, counted over all replicas."""
        faults: list[str] = field(default_factory=list)
        """What happens in its first life, its second and so on: ``HOW at MOMENT``.

        How: ``raise``, ``hang`` (with the interpreter's lock held), ``corrupt`` (the next outer step's result is
        wrong), ``cut`` (off from the network, where it has a namespace of its own, for ``cut_seconds`` and until there
        is a file ``mended`` in ``record``), a signal's name, or what is killed: all ranks of its ``replica``, its
        ``actor``, or the ``lighthouse``, which ``events`` tell. Moment, counted from 0 in this life: ``batch N``,
        ``allreduce N``, ``exchange N`` (in FP8, when its first sums are to be sent), or ``gather N``, ``scatter N`` and
        ``dispatch N`` (in FP8 inside the replica, where the other ranks wait for our codes).
        """
        cut_seconds: float = 10.0
        events: str = ""
        """The run's events.jsonl."""

        batch_seconds: float = 0.0
        """How long a batch takes to come: steps that last without using the processor. A file of this name in
        ``record`` overrides it while it exists."""

        record: str = ""
        """Folder for one file a shard, and ``failed_0`` and so on with the time of each fault."""

    def __init__(self, config: Config, **runtime: Any) -> None:
        super().__init__(config, **runtime)
        self._folder, self._events, self._cut_seconds = Path(config.record), Path(config.events), config.cut_seconds
        self._batch_fault: tuple[int, str] | None = None
        self._pause = config.batch_seconds
        self._is_trial = any(frame.name == "_resume_after_first" for frame in traceback.extract_stack())
        """Whether it only shows that the first one's position can be loaded."""
        if self.dp_rank == config.shard and not self._is_trial:
            self._faults = config.faults
            self._arm_next()

    def _arm_next(self) -> None:
        life = len(list(self._folder.glob("failed_*")))
        if life >= len(self._faults):
            return
        self._failed = self._folder / f"failed_{life}"
        found = FAULT.fullmatch(self._faults[life])
        assert found, self._faults[life]
        how, moment, count = found["how"], found["moment"], int(found["count"])
        match moment:
            case "batch":
                self._batch_fault = count, how
            case "allreduce":
                GROUP.allreduce = self._failing(GROUP.allreduce, count, how)  # type: ignore[method-assign]
            case "exchange":
                for group in (AbortableGloo, AbortableNCCL):
                    group.run = self._failing_inside(group.run, count, how)  # type: ignore[method-assign]
            case "gather":
                MessageLayout.pack = self._failing(MessageLayout.pack, count, how, _of_one_row)  # type: ignore[method-assign]
            case "scatter":
                MessageLayout.pack = self._failing(MessageLayout.pack, count, how, _of_many_rows)  # type: ignore[method-assign]
            case "dispatch":
                upstream.all_to_all_rows = self._failing(upstream.all_to_all_rows, count, how, _of_codes)

    def _failing(
        self, call: Callable[..., Any], count: int, how: str, counts: Callable[..., bool] = lambda *_: True
    ) -> Callable[..., Any]:
        calls = itertools.count()

        def fail_or_call(*args: Any) -> Any:
            if counts(*args) and next(calls) == count:
                self._fail(how)
            return call(*args)

        return fail_or_call

    def _failing_inside(self, run: Callable[..., Any], count: int, how: str) -> Callable[..., Any]:
        calls = itertools.count()

        def run_or_fail(group: Any, exchange: Callable[[Any], None]) -> Any:
            fails = next(calls) == count

            def exchange_or_fail(wire: Any) -> None:
                if fails:
                    wire.all_gather = lambda rows: self._fail(how)
                exchange(wire)

            return run(group, exchange_or_fail)

        return run_or_fail

    def _fail(self, how: str) -> None:
        self._failed.write_text(str(time.time()))
        self._arm_next()  # for those that survive this one
        match how:
            case "raise":
                raise ValueError("this batch cannot be read")
            case "hang":
                ctypes.PyDLL(None).sleep(1000)
            case "corrupt":
                _corrupt_next_outer_step()
            case "cut":
                line = ("ip", "link", "set", INTERFACE)
                subprocess.run([*line, "down"], check=True)  # before what is to be cut off can end
                mended = f"until [ -e {self._folder / 'mended'} ]; do sleep 0.1; done"
                subprocess.Popen(["sh", "-c", f"sleep {self._cut_seconds}; {mended}; {' '.join(line)} up"]).poll()
            case "replica" | "actor" | "lighthouse":
                _kill(how, self._events)
            case _:
                os.kill(os.getpid(), signal.Signals[how])

    def _batch_seconds(self) -> float:
        try:
            return float((self._folder / "batch_seconds").read_text() or self._pause)
        except FileNotFoundError:
            return self._pause

    def __iter__(self) -> Iterator[Any]:
        if self._is_trial:
            yield from super().__iter__()
            return
        record = self._folder / f"shard_{self.dp_rank}"
        with record.open("a") as file:
            print(file=file)  # a life begins
        for batch, sample in enumerate(super().__iter__()):
            if self._batch_fault is not None and self._batch_fault[0] == batch:
                (_, how), self._batch_fault = self._batch_fault, None
                self._fail(how)
            time.sleep(self._batch_seconds())
            _, labels = rows_of(sample)
            with record.open("a") as file:
                print("".join(f"{token:03x}" for token in labels.flatten().tolist()), file=file)
            yield sample


def _of_one_row(_: MessageLayout, rows: torch.Tensor) -> bool:
    """Whether a message is packed for an all-gather."""
    return rows.shape[0] == 1


def _of_many_rows(_: MessageLayout, rows: torch.Tensor) -> bool:
    """Whether a message is packed for a reduce-scatter."""
    return rows.shape[0] > 1


def _of_codes(rows: torch.Tensor, *_: Any) -> bool:
    """Whether rows are sent in FP8."""
    return rows.dtype == torch.uint8


def _kill(what: str, events: Path) -> None:
    """SIGKILL to processes of the run, this one last if it is among them."""
    found = [from_json(line) for line in events.read_text(encoding="utf-8").rpartition("\n")[0].splitlines()]
    if what == "lighthouse":
        pids = [event.pid for event in found if isinstance(event, LighthouseStarted)][-1:]
    else:
        starts = (event for event in reversed(found) if isinstance(event, ReplicaStarted))
        own = next(event for event in starts if os.getpid() in event.pids.values())
        pids = [own.actor_pid] if what == "actor" else list(own.pids.values())
    for pid in sorted(pids, key=os.getpid().__eq__):
        os.kill(pid, signal.SIGKILL)


def _corrupt_next_outer_step() -> None:
    """Flip what a broken memory may flip: one value of the global parameters, within the bounds of the step."""
    step = OuterState.update

    def step_wrongly(self: OuterState, *arguments: Any) -> None:
        OuterState.update = step  # type: ignore[method-assign]
        step(self, *arguments)
        self.globals[0].view(-1)[0] += 1e-4

    OuterState.update = step_wrongly  # type: ignore[method-assign]
