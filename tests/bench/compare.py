"""What Monarch costs and what it gains with its defaults, against torchrun and TorchFT's own launch, in turns.

Overhead: one replica of two ranks, the same TorchTitan configuration, median seconds of a step as TorchTitan's own
metrics give them (TensorBoard for torchrun, ``step`` events here: both are written from the same dictionary).

Replicas: two replicas of one rank against TorchTitan's own trainer class under torchrun, with the same model, data and
tokens per process. Wall time of 40 steps, which include two outer steps. torchrun runs once as one job of two ranks,
which communicate at every step, and once as two unrelated jobs, which never do: an upper bound.

Recovery: one of two ranks is killed with SIGKILL at step 30, and is back when it has trained a step from a current
state. Under ``torchrun --max-restarts``, the whole job restarts from its checkpoint of step 20, and is back at step 30.
torchrun's own detection is made as quick as it goes (``--monitor-interval 0.1``), and its workers make their own store:
with the agent's, which is the default, gloo finds the addresses of the dead workers after a restart and torch 2.13
never comes back.

TorchFT's own launch is a lighthouse with the flags of TorchFT's README, and such a torchrun for each replica. It has
the same replicas and ``sync_steps`` as Monarch, and is measured on TorchTitan 0.3. Its replicas have one rank: with
two, the copy of the initial weights times out.

Arguments select measurements, as in ``python -m tests.bench.compare replicas``.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from datetime import datetime
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple, TypeVar

import psutil
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from monarch_titan.control.events import FaultInjected, SourceUsed, Step
from monarch_titan.installation import versions
from tests.bench.common import ENVIRONMENT, Tables, events, monarch, run, spread
from tests.support import ROOT

T = TypeVar("T")
LOCAL = ROOT / "configs" / "local.toml"
ROUNDS = 3
STEPS, SKIPPED = 80, 20
KILL_STEP, RECOVERY_STEPS = 30, 60
TWO = ("monarch.num_replicas=2", "monarch.procs_per_host=1")


def flags(options: dict[str, str]) -> list[str]:
    """Options as the command line takes them."""
    return [f"{key}={value}" for key, value in options.items()]


def torchrun(ranks: int) -> list[str]:
    return [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]


def in_turns(folder: Path, ways: dict[str, Callable[[Path], T]]) -> dict[str, list[T]]:
    """Measure each way once per round, and print the load. Each round starts with another way."""
    found: dict[str, list[T]] = {way: [] for way in ways}
    order = deque(reversed(ways))
    for _ in range(ROUNDS):
        for way in order:
            found[way].append(ways[way](Path(tempfile.mkdtemp(dir=folder))))
            time.sleep(1)  # in which the run's last processes end
            load = f"load {os.getloadavg()[0]:.1f}, other programs use {psutil.cpu_percent(1):.0f}% of the cores"
            print(f"{way}: {found[way][-1]}; {load}", flush=True)
        order.rotate(-1)
    return found


def ratios(values: Sequence[float], bases: Sequence[float]) -> str:
    return spread([value / base for value, base in zip(values, bases, strict=True)], 2)


# Overhead ------------------------------------------------------------------------------------------------------------

SAME = {"training.steps": str(STEPS), "training.seq_len": "128", "training.local_batch_size": "2"}


def step_seconds_torchrun(folder: Path) -> list[float]:
    """Seconds of each step, under torchrun."""
    options = [*flags(SAME), f"dump_folder={folder}", "metrics.enable_tensorboard=true"]
    run([*torchrun(2), "-m", "monarch_titan", "train", str(LOCAL), *options], 300)
    log = EventAccumulator(str(next(folder.glob("tb/*"))))
    log.Reload()
    return [point.value for point in log.Scalars("time_metrics/end_to_end(s)")]


def step_seconds_monarch(folder: Path, *overrides: str) -> list[float]:
    """Seconds of each step of one replica under Monarch."""
    same = flags(SAME)
    one = [
        "monarch.num_replicas=1",
        "metrics.enable_tensorboard=true",
        "monarch.tracker.replicas=true",
        *same,
        *overrides,
    ]
    monarch(LOCAL, folder, one)
    return [event.seconds for event in events(folder, Step)]


def overhead(folder: Path, tables: Tables) -> None:
    """Tokens/s of one replica, each way."""
    ways = {
        "torchrun": step_seconds_torchrun,
        "Monarch": lambda path: step_seconds_monarch(path, "fault_tolerance.enable=false"),
        "Monarch, TorchFT, DiLoCo(20)": step_seconds_monarch,
    }
    found: dict[str, list[float]] = {way: [] for way in ways}
    for round_ in range(ROUNDS):
        for index, (way, measure) in enumerate(ways.items()):
            steps = measure(folder / f"overhead_{round_}_{index}")
            found[way].append(2 * 2 * 128 / statistics.median(steps[SKIPPED:]))
    tables.begin(f"one replica of 2 ranks, {ROUNDS} rounds", "tokens/s", "ratio to torchrun")
    for way, values in found.items():
        ratios = [value / base for value, base in zip(values, found["torchrun"], strict=True)]
        tables.row(way, spread(values, 0), spread(ratios, 3))


# The peers -----------------------------------------------------------------------------------------------------------


class ComparedJob(NamedTuple):
    process: psutil.Popen
    log: Path

    def wait_for(self, step: int = 0, after: float = 0.0, line: str = "") -> float:
        """Return the time of the first step of at least this number, after a time and after a line of the log."""
        deadline = time.time() + 400
        while time.time() < deadline and self.process.poll() is None:
            for when, number in steps_in(self.log, after, line):
                if number >= step:
                    return when
            time.sleep(0.2)
        raise RuntimeError(f"no step {step}:\n{self.log.read_text(encoding='utf-8')[-5000:]}")

    def kill_a_rank(self) -> float:
        self.wait_for(KILL_STEP)
        self.process.children()[-1].kill()
        return time.time()


def steps_in(log: Path, after: float = 0.0, line: str = "") -> list[tuple[float, int]]:
    """Return the time and number of each step in TorchTitan's log, from the first such line after a time."""
    found = re.findall(r"\[titan\] (\S+ \S+) - (.*)", re.sub(r"\x1b\[[\d;]*m", "", log.read_text(encoding="utf-8")))
    lines = ((datetime.fromisoformat(when).timestamp(), text) for when, text in found)
    later = itertools.dropwhile(lambda each: each[0] <= after or line not in each[1], lines)
    return [(when, int(step[1])) for when, text in later if (step := re.search(r"- step: +(\d+)", text))]


@contextlib.contextmanager
def started(command: Sequence[str], log: Path, **variables: str) -> Generator[ComparedJob]:
    """Run a command until the context ends."""
    with log.open("wb") as file:
        process = psutil.Popen(command, env=ENVIRONMENT | variables, stdout=file, stderr=file, stdin=subprocess.DEVNULL)
    try:
        yield ComparedJob(process, log)
    finally:
        if process.poll() is None:
            process.terminate()
        process.wait(60)


@contextlib.contextmanager
def peers(
    folder: Path, count: int, ranks: int, options: Sequence[str], *, torchft: bool
) -> Generator[list[ComparedJob]]:
    """Run ``count`` torchruns until the context ends: replicas of TorchFT, or unrelated jobs."""
    command = [*torchrun(ranks), "--max-restarts", "1", "--monitor-interval", "0.1"]
    command += ["-m", "tests.support.programs.titan_main"]
    command += ["--module", "tests.bench.compare_peers", "--config", "with_torchft" if torchft else "plain"]
    shared = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "NUM_REPLICA_GROUPS": str(count)}
    with contextlib.ExitStack() as stack:
        if torchft:
            with socket.create_server(("127.0.0.1", 0)) as free:
                address = f"127.0.0.1:{free.getsockname()[1]}"
            lighthouse = [str(Path(sys.executable).with_name("torchft_lighthouse")), "--bind", address]
            lighthouse += ["--min_replicas", "1", "--quorum_tick_ms", "100", "--join_timeout_ms", "10000"]
            stack.enter_context(started(lighthouse, folder / "lighthouse.log"))
            shared["TORCHFT_LIGHTHOUSE"] = f"http://{address}"
        jobs = []
        for name in map(str, range(count)):
            own = json.dumps([str(LOCAL), *options, "training.steps=10000", f"dump_folder={folder / name}"])
            job = started(command, folder / f"{name}.log", OPTIONS=own, REPLICA_GROUP_ID=name, **shared)
            jobs.append(stack.enter_context(job))
        yield jobs


# Replicas ------------------------------------------------------------------------------------------------------------

FIRST, LAST = 25, 65  # after the first outer step, in which TorchFT connects and copies the initial weights
TIMED = flags({**SAME, "training.steps": str(LAST + 1), "metrics.log_freq": "1", "debug.seed": "0"})


def tokens_per_second(log: Path) -> float:
    """Tokens/s of one process."""
    times = {step: when for when, step in steps_in(log)}
    return (LAST - FIRST) * 2 * 128 / (times[LAST] - times[FIRST])


def two_peers(folder: Path, ranks: int, *, torchft: bool = False) -> float:
    """Tokens/s of two processes under torchrun, with this number of ranks in a job."""
    with peers(folder, 2 // ranks, ranks, TIMED, torchft=torchft) as jobs:
        for job in jobs:
            job.wait_for(LAST)
    return ranks * sum(tokens_per_second(job.log) for job in jobs)


def two_replicas(folder: Path) -> float:
    """Tokens/s of two replicas of one rank."""
    monarch(LOCAL, folder, [*TIMED, *TWO])
    return sum(map(tokens_per_second, folder.glob("replica_*/rank_0.log")))


def replicas(folder: Path, tables: Tables) -> None:
    """Tokens/s of two processes, each way."""
    ours = "Monarch, 2 replicas x 1, DiLoCo(20)"
    ways = {
        ours: two_replicas,
        "torchrun, 1 job x 2 ranks": lambda path: two_peers(path, 2),
        "torchrun, 2 unrelated jobs x 1": lambda path: two_peers(path, 1),
    }
    if versions.torchtitan() == 3:
        ways["TorchFT's launch, 2 replicas x 1, DiLoCo(20)"] = lambda path: two_peers(path, 1, torchft=True)
    found = in_turns(folder, ways)
    tables.begin(f"TorchTitan {version('torchtitan')}, {ROUNDS} rounds", "tokens/s", "first row / this row")
    for way, values in found.items():
        tables.row(way, spread(values, 0), ratios(found[ours], values))


# Recovery ------------------------------------------------------------------------------------------------------------

SMALL = flags({**SAME, "training.steps": str(RECOVERY_STEPS)})


class Recovery(NamedTuple):
    """Seconds from the kill to the new process's first step, and until it is back; a survivor's longest step."""

    first_step: float
    back: float
    pause: float


def longest_step(log: Path, killed: float) -> float:
    pairs = itertools.pairwise(when for when, _ in steps_in(log))
    return max(end - begin for begin, end in pairs if end > killed)


def recover_monarch(folder: Path) -> Recovery:
    monarch(LOCAL, folder, [*SMALL, *TWO], verb="demo")
    (fault,) = events(folder, FaultInjected)
    assert (fault.replica, fault.step) == (1, KILL_STEP)
    healed = next(each.time for each in events(folder, SourceUsed) if each.time > fault.time)
    steps = [each for each in events(folder, Step) if each.replica == 1 and each.time > healed]
    back = next(each.time for each in steps if each.step >= KILL_STEP)
    pause = longest_step(folder / "replica_0" / "rank_0.log", fault.time)
    return Recovery(steps[0].time - fault.time, back - fault.time, pause)


def recover_torchft(folder: Path) -> Recovery:
    with peers(folder, 2, 1, SMALL, torchft=True) as (survivor, victim):
        killed = victim.kill_a_rank()
        first = victim.wait_for(after=killed, line="Training starts")
        back = victim.wait_for(KILL_STEP, killed, "Loaded state dict")
        survivor.wait_for(after=back)
    return Recovery(first - killed, back - killed, longest_step(survivor.log, killed))


def recover_torchrun(folder: Path) -> Recovery:
    with peers(folder, 1, 2, [*SMALL, "checkpoint.enable=true", "checkpoint.interval=20"], torchft=False) as (job,):
        killed = job.kill_a_rank()
        first, back = (job.wait_for(step, killed, "Training starts at step 21") for step in (0, KILL_STEP))
    return Recovery(first - killed, back - killed, longest_step(job.log, killed))


def recovery(folder: Path, tables: Tables) -> None:
    """What the loss of one of two ranks costs, each way."""
    ours = "Monarch, 2 replicas x 1"
    ways = {ours: recover_monarch, "torchrun --max-restarts, 1 x 2": recover_torchrun}
    if versions.torchtitan() == 3:
        ways["TorchFT's launch, 2 replicas x 1"] = recover_torchft
    found = in_turns(folder, ways)
    killed = f"one of 2 ranks killed at step {KILL_STEP}, {ROUNDS} rounds"
    tables.begin(killed, "first step, s", "back, s", "this row / first row", "longest step of the others, s")
    for way, results in found.items():
        first, back, pause = zip(*results, strict=True)
        tables.row(way, spread(first), spread(back), ratios(back, [each.back for each in found[ours]]), spread(pause))


def main() -> int:
    measurements = {"overhead": overhead, "replicas": replicas, "recovery": recovery}
    tables = Tables(__spec__.name)
    with tempfile.TemporaryDirectory() as name:
        for chosen in sys.argv[1:] or measurements:
            measurements[chosen](Path(name), tables)
    return 0


if __name__ == "__main__":
    sys.exit(main())
