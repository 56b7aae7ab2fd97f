"""A run of ``monarch-titan train`` in processes of its own, watched through its events."""

from __future__ import annotations

import hashlib
import os
import signal
import subprocess
import sys
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import psutil

from monarch_titan.control.events import (
    Event,
    LighthouseStarted,
    OuterStep,
    ReplicaRejoined,
    ReplicaStarted,
    ReplicaState,
    Step,
    from_json,
)
from monarch_titan.installation import versions
from monarch_titan.monitor.chaos_verdict import ChaosObserver, ChaosVerdict
from tests.support.runs import machine
from tests.support.runs.warm import NAMESPACE, PATH, warmed

SMALL = Path(__file__).with_name("small.toml")
"""A run of it takes about 10 s on two cores, 15 more where it does not start warm."""

PEER_WAITS = "monarch.min_replicas=2"
"""Of two replicas, neither commits alone. Otherwise the survivor may finish a short run before its peer is back."""

NO_COPIES = "monarch.recovery.copy_interval=0"
"""For a test of healing or checkpoints. Otherwise the timing decides whether a replica returns from its copy."""

E = TypeVar("E", bound=Event)


class TrainingRun:
    """One run; on leaving the ``with`` block whatever is left of it is killed.

    Args:
        folder: where it is started, and no other run at the same time; what it writes is in ``run`` there.
        overrides: laid over ``config``.
        command: what to run instead of ``monarch-titan train``.
        warm: whether it may be forked from a process that has imported everything. It then has a session of its own.
        namespace: of the network, where it runs; see ``network.py``.
        environment: variables that it has besides those of the tests.
    """

    def __init__(
        self,
        folder: Path,
        *overrides: str,
        config: Path = SMALL,
        command: Sequence[str] | None = None,
        warm: bool = True,
        namespace: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.folder, self.namespace = folder / "run", namespace
        train = (sys.executable, "-m", "monarch_titan", "train", str(config), f"dump_folder={self.folder}", *overrides)
        self.command = warmed(command or train) if warm else command or train
        if namespace:
            self.command = ("nsenter", f"--net=/run/netns/{namespace}", *self.command)
        self.output = folder / "terminal.txt"
        self._environment = environment or {}

    def __enter__(self) -> TrainingRun:
        # A proxy that nobody answers at is no obstacle, nor a user's folder that went when they logged out, nor a
        # long name of the one for temporary files.
        temporary = self.output.parent / "the_scratch_folder_of_a_job"
        temporary.mkdir(exist_ok=True)
        environment = {
            **os.environ,
            **machine.variables(),
            "PYTHONPATH": PATH,
            NAMESPACE: self.namespace,
            "http_proxy": "http://127.0.0.1:1",
            "XDG_RUNTIME_DIR": "/run/user/nobody",
            "TMPDIR": str(temporary),
            "OMP_NUM_THREADS": "1",  # tests share the cores, and a thread would keep a warm process from forking
            **self._environment,
        }
        with self.output.open("w") as output:
            self.process = subprocess.Popen(
                self.command, env=environment, stdout=output, stderr=output, stdin=subprocess.DEVNULL,
                cwd=self.output.parent, start_new_session=True, umask=machine.UMASK,
            )  # fmt: skip
        return self

    def __exit__(self, *_: object) -> None:
        for pid in [self.process.pid, *self.processes()]:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        self.process.wait(10)
        if (log := os.environ.get("MONARCH_TITAN_RUN_LOG")) and (self.folder / "events.jsonl").exists():
            with open(log, "a", encoding="ascii") as file:  # for the summary of .ci/run
                print(versions.torchtitan(), file=file)

    # What happens ----------------------------------------------------------------------------------------------------

    def events(self, kind: type[E] = Event) -> list[E]:  # type: ignore[assignment]
        """All events so far, or those of one kind."""
        path = self.folder / "events.jsonl"
        text = path.read_text() if path.exists() else ""
        lines = text.rpartition("\n")[0].splitlines()  # the last one may be half written
        return [event for event in map(from_json, lines) if isinstance(event, kind)]

    def wait_for(self, kind: type[E], when: Callable[[E], bool] = lambda _: True, timeout: float = 180) -> E:
        """The first event of a kind that fulfils a condition, as soon as it has happened."""
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            for event in self.events(kind):
                if when(event):
                    return event
            if self.process.poll() is not None:
                break
            time.sleep(0.05)
        raise AssertionError(f"no such {kind.__name__}; the terminal said:\n{self.terminal()}")

    def wait_until(self, condition: Callable[[], bool], timeout: float = 180) -> None:
        """Return as soon as something is true while the run goes on."""
        deadline = time.monotonic() + timeout
        while not condition():
            assert self.process.poll() is None and time.monotonic() < deadline, self.terminal()
            time.sleep(0.01)

    def wait_for_step(self, replica: int, step: int) -> Step:
        """A replica's report of this step, or of a later one."""
        return self.wait_for(Step, lambda event: event.replica == replica and event.step >= step)

    def finish(self, timeout: float = 540) -> int:
        """The exit code."""
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"still running after {timeout} s; the terminal said:\n{self.terminal()}") from None

    def terminal(self) -> str:
        return self.output.read_text()

    # Its processes ---------------------------------------------------------------------------------------------------

    def started(self, replica: int) -> ReplicaStarted:
        """The newest start of a replica."""
        return [event for event in self.events(ReplicaStarted) if event.replica == replica][-1]

    def lighthouse_pid(self) -> int:
        return self.events(LighthouseStarted)[-1].pid

    def processes(self) -> list[int]:
        """All processes that the run has started and that live: they work where it was started."""
        entries = [entry for entry in Path("/proc").iterdir() if entry.name.isdigit()]
        return [int(entry.name) for entry in entries if _works_in(entry, self.output.parent) and _lives(entry)]

    def called(self) -> set[str]:
        """What ``ps`` calls its processes, of those that have a name of their own."""
        lines = {Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8").strip("\0 ") for pid in self.processes()}
        return {line for line in lines if line.startswith("monarch-titan: ")}

    def listens_at(self) -> set[str]:
        """Addresses at which the run can be reached."""
        processes, connections = self.processes(), psutil.net_connections("tcp")
        return {c.laddr.ip for c in connections if c.status == psutil.CONN_LISTEN and c.pid in processes}

    def left_over(self, seconds: float = 15) -> list[int]:
        """Processes that are still there this long after the run has ended."""
        deadline = time.monotonic() + seconds
        while (left := self.processes()) and time.monotonic() < deadline:
            time.sleep(0.1)
        return left

    def samples(self, shard: int) -> list[list[str]]:
        """What was read of a shard, in each life of its readers, see ``FaultyDataLoader``."""
        return samples(self.output.parent, shard)

    def saved_steps(self, replica: int) -> set[int]:
        return {int(path.name.partition("-")[2]) for path in self.folder.glob(f"replica_{replica}/checkpoint/step-*")}

    def last_models(self) -> list[str]:
        """For each replica that has a final model: its hash, with that of the weights in the replica's last checkpoint.

        The final models alone would always be equal, because they are links to the same files.
        """
        hashes = []
        for model in sorted(self.folder.glob("replica_*/model/step-*")):
            final, saved = load_checkpoint(model), load_checkpoint(model.parents[1] / "checkpoint" / model.name)
            weights = (each[name].float().numpy().tobytes() for name in sorted(final) for each in (final, saved))
            hashes.append(hashlib.sha256(b"".join(weights)).hexdigest())
        return hashes

    # What must hold --------------------------------------------------------------------------------------------------

    def committed(self) -> dict[int, list[int]]:
        """Replica -> the outer steps it committed, in order."""
        steps: dict[int, list[int]] = {}
        for event in self.events(OuterStep):
            if event.committed:
                steps.setdefault(event.replica, []).append(event.outer_step)
        return steps

    def verdict(self) -> ChaosVerdict:
        """Whether batches were lost or read twice, and replicas differed."""
        soak = ChaosObserver()
        for event in self.events():
            soak(event)
        return soak.verdict()

    def assert_healed_like_peers(self, delay: int = 0, but: int | None = None) -> None:
        """Replicas that share an outer step, all ``but`` one, have equal global parameters, and a healed one has taken
        a peer's state. With a delay it has trained since.
        """
        states: dict[tuple[int, int], list[ReplicaState]] = {}
        for state in (state for state in self.events(ReplicaState) if state.outer_step != but):
            states.setdefault((state.outer_step, state.rank), []).append(state)
        assert len(states) > 1
        healed = len(self.events(ReplicaRejoined))
        for group in states.values():
            assert len({(s.global_parameters, s.outer_optimizer, s.lr, s.step) for s in group}) == 1, group
            peers = {s.optimizer for s in group if not s.healed}
            for state in (s for s in group if s.healed):
                healed += 1
                assert delay or state.optimizer in peers, state
        assert healed > 0, "no replica healed"

    def assert_ended_well(self, survivors: tuple[int, ...], delay: int = 0) -> None:
        """Exit code 0, survivors that never went back, a healed replica equal to its peers, nothing left."""
        assert self.finish() == 0, self.terminal()
        for replica in survivors:
            steps = self.committed()[replica]
            assert steps == sorted(set(steps)), f"replica {replica} committed {steps}"
        assert len({steps[-1] for steps in self.committed().values()}) == 1
        self.assert_healed_like_peers(delay)
        assert self.left_over() == []


def load_checkpoint(folder: Path) -> dict:
    """All tensors of a step's folder by their flat names, read with nothing but torch."""
    import torch
    import torch.distributed.checkpoint as dcp

    stored = dcp.FileSystemReader(folder).read_metadata().state_dict_metadata
    tensors = {
        name: torch.empty(each.size, dtype=each.properties.dtype)
        for name, each in stored.items()
        if hasattr(each, "size")
    }
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # about loading in a single process
        dcp.load(tensors, checkpoint_id=folder, no_dist=True)
    return tensors


def _works_in(entry: Path, folder: Path) -> bool:
    try:
        return (entry / "cwd").samefile(folder)
    except OSError:
        return False


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _lives(entry: Path) -> bool:
    return _read(entry / "stat").rpartition(b")")[2].split()[:1] not in ([], [b"Z"])


def samples(record: Path, shard: int) -> list[list[str]]:
    """What a ``FaultyDataLoader`` has recorded of a shard, a list a life."""
    return [life.split() for life in (record / f"shard_{shard}").read_text().split("\n\n")]


def kill(*pids: int) -> None:
    """SIGKILL, to each at once."""
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
