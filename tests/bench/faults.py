"""A row for each kind of failure and moment: how soon it is noticed, and what it costs the survivors.

Three replicas of two ranks train the debug model. In each life, one process of the middle replica fails in another
way or kills others, after two or three outer steps in which it took part; a run has about one life for each kind. A
survivor's stall is how much longer its next outer step took than undisturbed ones, from asking for a quorum to new
parameters, all attempts included.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from monarch_titan.control.events import (
    Event,
    LighthouseFailed,
    OuterStep,
    Quorum,
    ReplicaFailed,
    ReplicaSlow,
    ReplicaState,
    WriteFailed,
)
from monarch_titan.monitor.chaos_verdict import ChaosObserver
from tests.bench.common import DEBUG, HEAL_AT_OUTER_STEPS, Tables, spread
from tests.support.runs.harness import TrainingRun

VICTIM, SURVIVORS = 1, (0, 2)
SYNC_STEPS = 5
OVERRIDES = (
    f"fault_tolerance.sync_steps={SYNC_STEPS}",
    "fault_tolerance.process_group_timeout_ms=120000",
    *HEAL_AT_OUTER_STEPS,
    "monarch.recovery.backoff_seconds=0",
    "monarch.recovery.max_failures=100",
    "monarch.recovery.respawns=100",
    "dataloader.shard=3",  # rank 1 of replica 1
)
SAVING = (
    "checkpoint.enable=true",
    f"checkpoint.interval={SYNC_STEPS}",
    "checkpoint.keep_latest_k=2",
    "monarch.recovery.stall_timeout_seconds=60",  # that a rank may be silent for while it saves
)
DEATHS = ["SIGKILL", "SIGSEGV", "SIGABRT", "SIGTERM", "exit0", "exit1", "raise", "memory", "hang", "SIGSTOP"]
KINDS = [*DEATHS, "disconnect", "replica", "actor", "host", "lighthouse"]
COLLECTIVE = ["SIGKILL", "raise", "SIGSTOP"]
FLOAT8 = tuple(f"float8_comm.{path}=true" for path in ("all_gather", "reduce_scatter", "between_replicas"))
EXPERTS = (
    *FLOAT8,
    "float8_comm.expert_dispatch=true",
    "torchtitan.config=deepseek_v3",
    "parallelism.expert_parallel_degree=2",
    "training.disable_cuda_graphs=true",
)
MOMENTS: dict[str, tuple[list[str], list[str], tuple[str, ...]]] = {
    # When -> what happens in the life before each fault, the faults, further options.
    "in a window": (
        [],
        [
            *(f"{how} at batch 12" for how in [*DEATHS, "nan", "corrupt", "replica", "actor", "host", "disconnect"]),
            "lighthouse at batch 27",  # in the life that goes on after the last one
            "slow at batch 42",
        ],
        (),
    ),
    "in the outer all-reduce": ([], [f"{how} at allreduce 3" for how in KINDS], ()),
    "while healing": (["SIGKILL at batch 12"], [f"{how} at heal" for how in KINDS], ()),
    "in the outer FP8 exchange": ([], [f"{how} at exchange 3" for how in COLLECTIVE], FLOAT8),
    "in an FP8 all-gather": ([], [f"{how} at gather 100" for how in COLLECTIVE], FLOAT8),
    "in an FP8 reduce-scatter": ([], [f"{how} at scatter 50" for how in COLLECTIVE], FLOAT8),
    "in an FP8 dispatch": ([], [f"{how} at dispatch 200" for how in COLLECTIVE], EXPERTS),
    "while saving": ([], [f"{how} at save 2" for how in KINDS if how != "raise"], SAVING),
}
ROW_SECONDS = 240.0
"""Longest wait for a fault, and for the replica to be back after it."""

WORDS = {
    "exit0": "exit(0)",
    "exit1": "exit(1)",
    "raise": "exception",
    "memory": "out of memory",
    "hang": "hang, interpreter locked",
    "nan": "NaN in a parameter",
    "corrupt": "wrong result",
    "slow": "10 times slower",
    "disconnect": "connections break",
    "replica": "all ranks of a replica",
    "actor": "replica actor",
    "host": "host: ranks and actor",
}


@dataclass(frozen=True, kw_only=True, slots=True)
class Fault:
    """What happened when."""

    kind: str
    at: float
    """Epoch seconds."""
    until: float
    """When the next thing happens."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Row:
    """What one fault led to."""

    noticed: float | None
    """Seconds from the fault to the event that says so."""
    cause: str
    stalls: list[float]
    """Seconds, of each survivor."""
    back: float | None
    """Seconds until the replica contributed to an outer step again; None where it never left."""
    windows_lost: int
    """Windows of survivors that were not committed."""
    lost: int
    repeated: int
    """Batches, see ChaosVerdict."""
    equal: bool
    """Whether all replicas had the same state when the next fault came."""


class Measured:
    """The events of a run that has ended, and its faults."""

    def __init__(self, events: list[Event], faults: list[Fault]) -> None:
        self._events, self._faults = events, faults
        self._steps = [event for event in events if isinstance(event, OuterStep)]
        self._met = [self._first_committed(self._felt(fault)) for fault in faults]

    def _felt(self, fault: Fault) -> float:
        """When it can cost the others something: a wrong result is found after the outer step that committed it."""
        failures = (event.time for event in self._events if isinstance(event, ReplicaFailed) and event.time > fault.at)
        return next(failures) if fault.kind == "corrupt" else fault.at

    def _first_committed(self, at: float) -> int:
        return next(step.outer_step for step in self._steps if step.committed and step.time > at)

    def rows(self) -> Iterator[tuple[Fault, Row]]:
        """A row for each fault."""
        for index, fault in enumerate(self._faults):
            first = self._met[index]
            after = self._met[index + 1] if index + 1 < len(self._met) else sys.maxsize
            noticed, cause = self._noticed(fault, fault.until)
            left = any(fault.at < event.time < fault.until for event in self._events if _failed(event))
            soak = ChaosObserver()
            for step in self._steps:
                if first - 1 <= step.outer_step < after:
                    soak(step)
            verdict = soak.verdict()
            yield (
                fault,
                Row(
                    noticed=noticed,
                    cause=cause,
                    stalls=[self._stall(replica, first) for replica in SURVIVORS],
                    back=self._back(fault, noticed) if left and noticed is not None else None,
                    windows_lost=self._windows_lost(fault.at, fault.until),
                    lost=verdict.lost,
                    repeated=verdict.repeated,
                    equal=self._equal(first, fault.until),
                ),
            )

    def _noticed(self, fault: Fault, end: float) -> tuple[float | None, str]:
        for event in self._events:
            if not fault.at < event.time < end:
                continue
            match event:
                case ReplicaFailed(replica=replica) if replica == VICTIM:
                    return event.time - fault.at, event.cause
                case LighthouseFailed():
                    return event.time - fault.at, event.cause
                case ReplicaSlow() if fault.kind == "slow":
                    return event.time - fault.at, f"trained {event.seconds:.1f} s, its peers {event.others:.1f} s"
        for event in self._steps:
            if fault.at < event.time < end and not event.committed:
                return event.time - fault.at, event.error or ""
        return None, ""

    def _back(self, fault: Fault, noticed: float) -> float | None:
        own = (step for step in self._steps if step.replica == VICTIM and step.committed and step.contributed)
        return next((step.time - fault.at for step in own if step.time > fault.at + noticed), None)

    def _stall(self, replica: int, met: int) -> float:
        """How much longer a survivor spent on the outer step that the fault met than on those that none met."""
        spent: dict[int, float] = {}
        outer_step = 1
        told = [event for event in self._events if isinstance(event, (Quorum, OuterStep)) and event.replica == replica]
        for event in told:
            spent[outer_step] = spent.get(outer_step, 0.0) + event.seconds
            if isinstance(event, OuterStep) and event.committed:
                outer_step = event.outer_step + 1
        disturbed = {step for each in self._met for step in (each, each + 1)}
        usual = statistics.median(seconds for step, seconds in spent.items() if step not in disturbed)
        return max(0.0, spent[met] - usual)

    def _windows_lost(self, begin: float, end: float) -> int:
        """Attempts of survivors after which the same window was not committed by a later one."""
        lost = 0
        for replica in SURVIVORS:
            own = [step for step in self._steps if step.replica == replica]
            committed = {(step.outer_step, step.step) for step in own if step.committed and step.contributed}
            failed = [step for step in own if not step.committed and begin < step.time < end]
            lost += sum((step.outer_step + 1, step.step) not in committed for step in failed)
        return lost

    def _equal(self, first: int, end: float) -> bool:
        """Whether they were in the last outer step before the next fault to which all contributed."""
        contributions = Counter(
            step.outer_step for step in self._steps if step.committed and step.contributed and step.time < end
        )
        last = max(step for step, count in contributions.items() if count == 1 + len(SURVIVORS))
        states: dict[int, set[str]] = {}
        for event in self._events:
            if isinstance(event, ReplicaState) and event.outer_step == last:
                states.setdefault(event.rank, set()).add(event.global_parameters + event.outer_optimizer)
        return last >= first and all(len(found) == 1 for found in states.values())


def _failed(event: Event) -> bool:
    return isinstance(event, ReplicaFailed) and event.replica == VICTIM


def measure(faults: Sequence[str], before: Sequence[str], options: Sequence[str]) -> Measured:
    """Train until the victim has come back from the last of the faults."""
    with tempfile.TemporaryDirectory() as folder:
        record = Path(folder) / "record"
        record.mkdir()
        happens = [what for fault in faults for what in (*before, fault)]
        lives = ", ".join(f"'{what}'" for what in happens)
        overrides = [*OVERRIDES, *options, f"dataloader.faults=[{lives}]", f"dataloader.record={record}"]
        overrides.append(f"dataloader.events={Path(folder) / 'run' / 'events.jsonl'}")
        with TrainingRun(Path(folder), *overrides, config=DEBUG) as run:
            for life in range(len(happens)):
                _wait_until(run, (record / f"failed_{life}").exists)
            times = [float((record / f"failed_{life}").read_text()) for life in range(len(happens))]
            _wait_until_back(run, times[-1], slow="slow" in faults[-1])
            _end(run)
        found = []
        for fault, life in zip(faults, range(len(before), len(happens), len(before) + 1), strict=True):
            until = times[life + 1] if life + 1 < len(times) else float("inf")
            found.append(Fault(kind=fault.partition(" ")[0], at=times[life], until=until))
        return Measured(run.events(), found)


@contextlib.contextmanager
def small_disk(folder: Path) -> Generator[None]:
    """A file system in memory that a checkpoint does not fit in. Needs root."""
    folder.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(folder)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def full_disk() -> str:
    """What a run says whose middle replica can write no checkpoint, and how many outer steps it took meanwhile."""
    with tempfile.TemporaryDirectory() as folder, small_disk(Path(folder) / "run" / f"replica_{VICTIM}" / "checkpoint"):
        options = [*OVERRIDES, *SAVING, f"dataloader.record={folder}"]
        with TrainingRun(Path(folder), *options, config=DEBUG) as run:
            _wait_until(run, lambda: len(run.events(WriteFailed)) >= 3)
            _end(run)
        (why,) = {event.error for event in run.events(WriteFailed)}
        steps = {event.outer_step for event in run.events(OuterStep) if event.committed and event.replica == VICTIM}
        kept = sorted(path.name for path in (run.folder / "replica_0" / "checkpoint").iterdir())
        return (
            f"full disk: {len(run.events(WriteFailed))} checkpoints of replica {VICTIM} not written ({why}), "
            f"{len(run.events(ReplicaFailed))} failures, outer steps {min(steps)} to {max(steps)} committed by all; "
            f"replica 0 kept {', '.join(kept)}"
        )


def _wait_until(run: TrainingRun, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + ROW_SECONDS
    while not condition():
        if time.monotonic() > deadline or run.process.poll() is not None:
            raise AssertionError(f"it did not happen; the terminal said:\n{run.terminal()}")
        time.sleep(0.1)


def _wait_until_back(run: TrainingRun, at: float, *, slow: bool) -> None:
    if slow:
        run.wait_for(ReplicaSlow, timeout=ROW_SECONDS)

    def back() -> bool:
        steps = [event for event in run.events(OuterStep) if event.time > at + 1 and event.replica == VICTIM]
        return sum(event.committed and event.contributed for event in steps) >= 3

    _wait_until(run, back)


def _end(run: TrainingRun) -> None:
    run.process.send_signal(signal.SIGINT)
    run.finish()
    assert run.left_over() == []


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    choices = [*MOMENTS, "full disk"]
    parser.add_argument("moments", nargs="*", default=choices, help=f"some of: {', '.join(choices)}")
    parser.add_argument("--kinds", nargs="+", help="only these kinds of failures")
    arguments = parser.parse_args()
    chosen = arguments.moments
    if unknown := [moment for moment in chosen if moment not in choices]:
        parser.error(f"there is no moment {unknown[0]!r}; there are: {', '.join(choices)}")
    tables = Tables(__spec__.name)
    columns = ["kind", "when", "noticed after, s", "stall of survivors, s", "back after, s", "windows lost"]
    tables.begin(*columns, "batches lost", "repeated", "equal", "said")
    healthy = True
    for moment in chosen:
        if moment == "full disk":
            continue
        before, faults, options = MOMENTS[moment]
        kept = [fault for fault in faults if not arguments.kinds or fault.partition(" ")[0] in arguments.kinds]
        measured = measure(kept, before, options)
        for fault, row in measured.rows():
            figures: list[object] = [_seconds(row.noticed), spread(row.stalls), _seconds(row.back), row.windows_lost]
            figures += [row.lost, row.repeated, "yes" if row.equal else "no", row.cause]
            tables.row(WORDS.get(fault.kind, fault.kind), moment, *figures)
            healthy = healthy and row.equal and not (row.windows_lost or row.lost or row.repeated)
    if "full disk" in chosen:
        print("\n" + full_disk())
    return 0 if healthy else 1


def _seconds(value: float | None) -> object:
    return "-" if value is None else round(value, 1)


if __name__ == "__main__":
    sys.exit(main())
