"""What Monarch costs and what it gains, against plain torchrun, alternating in one run.

Overhead: one replica of two ranks, the same TorchTitan configuration, median seconds of a step as TorchTitan's own
metrics give them (TensorBoard for torchrun, ``step`` events here: both are written from the same dictionary).

Replicas: two replicas of one rank against TorchTitan's own trainer class under torchrun, with the same model, data and
tokens per process. Wall time of 40 steps, which include two outer steps. torchrun runs once as one job of two ranks,
which communicate at every step, and once as two unrelated jobs, which never do: an upper bound.

Recovery: one rank is killed with SIGKILL at the same step. Under Monarch, until the healed replica's next committed
outer step. Under ``torchrun --max-restarts``, the whole job restarts from its last checkpoint, until the step at which
it was killed is reached again. Both have the same six ranks, the same model and state that is 20 steps old at worst:
outer steps every 20 steps here, checkpoints every 20 steps there. torchrun's own detection is made as quick as it
goes (``--monitor-interval 0.1``), and its workers make their own store: with the agent's, which is the default, gloo
finds the addresses of the dead workers after a restart and torch 2.13 never comes back.

Arguments select measurements, as in ``python -m tests.bench.compare replicas``.
"""

from __future__ import annotations

import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import fields
from datetime import datetime
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from monarch_titan.control.events import FaultInjected, OuterStep, Step
from tests.bench.common import ENVIRONMENT, HEAL_AT_OUTER_STEPS, Tables, events, monarch, run, spread
from tests.support import ROOT

LOCAL = ROOT / "configs" / "local.toml"
ROUNDS = 3
STEPS, SKIPPED = 80, 20
KILL_STEP, RECOVERY_STEPS = 30, 60


def flags(options: dict[str, str]) -> list[str]:
    """Options as the command line takes them."""
    return [f"{key}={value}" for key, value in options.items()]


def torchrun(ranks: int, *own: str) -> list[str]:
    """The command that trains the same file as Monarch does, without Monarch and TorchFT."""
    return [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks), *own,
            "-m", "monarch_titan", "train", str(LOCAL)]  # fmt: skip


# Overhead ------------------------------------------------------------------------------------------------------------

SAME = {"training.steps": str(STEPS), "training.seq_len": "128", "training.local_batch_size": "2"}


def step_seconds_torchrun(folder: Path) -> list[float]:
    """Seconds of each step, under torchrun."""
    run([*torchrun(2), *flags({**SAME, "dump_folder": str(folder)}), "metrics.enable_tensorboard=true"], 300)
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


# Replicas ------------------------------------------------------------------------------------------------------------

FIRST, LAST = 5, 45
TIMED = flags({**SAME, "training.steps": str(LAST + 1), "metrics.log_freq": "1", "debug.seed": "0"})


def plain_config() -> Any:
    """The same file as a configuration of TorchTitan's own trainer. Only the data and the CPU kernels are ours."""
    from torchtitan.trainer import Trainer

    from monarch_titan import load, titan
    from monarch_titan.titan.cpu import use_sum_reductions

    class OnGloo(Trainer.Config):
        def build(self) -> Trainer:
            trainer = Trainer(self)
            for model in getattr(trainer, "engine", trainer).model_parts:
                use_sum_reductions(model)
            return trainer

    config = load(LOCAL, *TIMED, f"dump_folder={os.environ['DUMP_FOLDER']}")
    titan.adapt_to_device(config)
    return OnGloo(**{each.name: getattr(config, each.name) for each in fields(Trainer.Config)})


def tokens_per_second(log: str) -> float:
    """Tokens/s of one process, from the times of TorchTitan's log lines."""
    lines = re.findall(r"\[titan\] (\S+ \S+) - .* - step: +(\d+)", re.sub(r"\x1b\[[\d;]*m", "", log))
    times = {int(step): datetime.fromisoformat(when) for when, step in lines}
    return (LAST - FIRST) * 2 * 128 / (times[LAST] - times[FIRST]).total_seconds()


def plain_job(folder: Path, ranks: int) -> float:
    """Tokens/s of one job under torchrun."""
    launch = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    train = ["-m", "monarch_titan.train", "--module", __spec__.name, "--config", "plain_config"]
    return ranks * tokens_per_second(run(["env", f"DUMP_FOLDER={folder}", *launch, *train], 300))


def unrelated_jobs(folder: Path) -> float:
    """Tokens/s of two jobs of one rank that run at the same time."""
    with ThreadPoolExecutor() as pool:
        return sum(pool.map(plain_job, (folder / "first", folder / "second"), (1, 1)))


def two_replicas(folder: Path) -> float:
    """Tokens/s of two replicas of one rank."""
    monarch(LOCAL, folder, [*TIMED, "monarch.num_replicas=2", "monarch.procs_per_host=1"])
    return sum(tokens_per_second(log.read_text()) for log in folder.glob("replica_*/rank_0.log"))


def replicas(folder: Path, tables: Tables) -> None:
    """Tokens/s of two processes, each way. Each round starts with another way."""
    ours = "Monarch, 2 replicas x 1, DiLoCo(20)"
    ways = [
        (ours, two_replicas),
        ("torchrun, 1 job x 2 ranks", lambda path: plain_job(path, 2)),
        ("torchrun, 2 unrelated jobs x 1", unrelated_jobs),
    ]
    found: dict[str, list[float]] = {way: [] for way, _ in ways}
    for round_ in range(ROUNDS):
        for index, (way, measure) in enumerate(ways[round_:] + ways[:round_]):
            found[way].append(measure(folder / f"replicas_{round_}_{index}"))
    tables.begin(f"TorchTitan {version('torchtitan')}, {ROUNDS} rounds", "tokens/s", "first row / this row")
    for way, values in found.items():
        tables.row(way, spread(values, 0), spread([a / b for a, b in zip(found[ours], values, strict=True)], 3))


# Recovery ------------------------------------------------------------------------------------------------------------

SMALL = {"training.steps": str(RECOVERY_STEPS), "training.seq_len": "64", "training.local_batch_size": "1"}


def recover_monarch(folder: Path) -> float:
    """Seconds from SIGKILL to the healed replica's next committed outer step."""
    monarch(LOCAL, folder, [*flags(SMALL), *HEAL_AT_OUTER_STEPS], verb="demo")
    fault = events(folder, FaultInjected)[0]
    assert fault.step == KILL_STEP
    outer = events(folder, OuterStep)
    return (
        next(e.time for e in outer if e.replica == fault.replica and e.committed and e.time > fault.time) - fault.time
    )


def recover_torchrun(folder: Path) -> tuple[float, float]:
    """Seconds from SIGKILL to the first step after the restart, and to the step at which it was killed."""
    checkpoint = {"checkpoint.interval": "20", "dump_folder": str(folder)}
    command = torchrun(6, "--max-restarts", "3", "--monitor-interval", "0.1")
    words = [
        *command,
        *flags(SMALL),
        *flags(checkpoint),
        "checkpoint.enable=true",
        "checkpoint.last_save_model_only=false",
    ]
    folder.mkdir()
    log = folder / "log.txt"
    with log.open("w") as output:
        environment = {**ENVIRONMENT, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        job = subprocess.Popen(words, env=environment, stdout=output, stderr=output, stdin=subprocess.DEVNULL)
    try:
        _wait(log, KILL_STEP, 0, job)
        killed = time.time()
        os.kill(_rank(job.pid), signal.SIGKILL)
        time.sleep(1)  # in which the others may still tell of a step
        lines = log.read_text().count("\n")
        first = _wait(log, 0, lines, job)
        again = _wait(log, KILL_STEP, lines, job)
        if job.wait(200):
            raise RuntimeError(f"torchrun failed:\n{log.read_text()[-3000:]}")
    finally:
        if job.poll() is None:
            job.terminate()
            job.wait(30)
    return first - killed, again - killed


def _wait(log: Path, step: int, skip: int, job: subprocess.Popen[bytes]) -> float:
    """When the log, after its first ``skip`` lines, shows a step of at least this number."""
    deadline = time.time() + 200
    while time.time() < deadline and job.poll() is None:
        text = "\n".join(log.read_text(encoding="utf-8").split("\n")[skip:])
        if any(int(found) >= step for found in re.findall(r"step:\D*(\d+)", re.sub(r"\x1b\[[\d;]*m", "", text))):
            return time.time()
        time.sleep(0.05)
    raise RuntimeError(f"no step {step}:\n{log.read_text(encoding='utf-8')[-3000:]}")


def _rank(parent: int) -> int:
    """A trainer process of this torchrun."""
    children = Path(f"/proc/{parent}/task/{parent}/children").read_text(encoding="utf-8").split()
    return int(children[1])


def recovery(folder: Path, tables: Tables) -> None:
    """What the loss of one of six ranks costs, each way."""
    healed, first, again = [], [], []
    for round_ in range(ROUNDS):
        healed.append(recover_monarch(folder / f"healed_{round_}"))
        seconds = recover_torchrun(folder / f"restarted_{round_}")
        first.append(seconds[0])
        again.append(seconds[1])
    ratios = [b / a for a, b in zip(healed, again, strict=True)]
    killed = f"one of 6 ranks killed at step {KILL_STEP}, {ROUNDS} rounds"
    tables.begin(killed, "seconds", "to the first row", "steps others redo")
    tables.row("Monarch, 3 replicas x 2: healed replica's next committed outer step", spread(healed), 1, 0)
    tables.row("torchrun --max-restarts, 1 x 6: first step after the restart", spread(first), "", KILL_STEP - 20)
    again_row = "torchrun --max-restarts, 1 x 6: the step it was killed at, again"
    tables.row(again_row, spread(again), spread(ratios), KILL_STEP - 20)


def main() -> int:
    measurements = {"overhead": overhead, "replicas": replicas, "recovery": recovery}
    tables = Tables(__spec__.name)
    with tempfile.TemporaryDirectory() as name:
        for chosen in sys.argv[1:] or measurements:
            measurements[chosen](Path(name), tables)
    return 0


if __name__ == "__main__":
    sys.exit(main())
