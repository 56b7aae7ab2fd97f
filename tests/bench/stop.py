"""Time from a stop to the complete checkpoint, early in a window of 10 minutes.

Each run continues from the checkpoint of the one before, and all samples are counted. With ``--slurm``, as root, the
same at the time limits of a real SLURM, which takes six minutes more.
"""

from __future__ import annotations

import argparse
import contextlib
import shlex
import sys
import tempfile
import time
from pathlib import Path

from monarch_titan.control.events import OuterStep, ReplicaStarted, Resumed, RunEnding, RunFinished, Step
from monarch_titan.control.folder import requests
from tests.bench.common import Tables, spread
from tests.support.clusters.network import SWITCH
from tests.support.clusters.slurm import Cluster, slurm
from tests.support.runs import warm
from tests.support.runs.harness import SMALL, TrainingRun

OPTIONS = ("training.steps=100000", "fault_tolerance.sync_steps=600", "dataloader.batch_seconds=1")

STOPS = {
    "monarch-titan stop": lambda run: requests.ask(run.folder, {"stop": True}),
    "SIGTERM": lambda run: run.process.terminate(),
}


def saved_at(run: TrainingRun, replicas: int) -> float:
    """Return when the checkpoint of the last outer step was complete."""
    seals = [*run.folder.glob(f"replica_*/checkpoint/step-{run.events(OuterStep)[-1].step}/seal-0.json")]
    assert len(seals) == replicas, run.terminal()
    return max(seal.stat().st_mtime for seal in seals)


def miscounted(run: TrainingRun, shards: int) -> int:
    """Return the number of samples that were read twice, or that were read and did not reach the model."""
    read = [sample for shard in range(shards) for life in run.samples(shard) for sample in life]
    return len(read) - len(set(read)) + abs(len(set(read)) - sum(run.events(OuterStep)[-1].seen_batches))


def stops(folder: Path, table: Tables, repeats: int) -> None:
    table.begin("request", "until the checkpoint, s", "until the exit, s", "samples lost or read twice")
    steps = [0]
    for name, stop in STOPS.items():
        saves, exits = [], []
        for _ in range(repeats):
            with TrainingRun(folder, *OPTIONS) as run:
                for replica in range(3):
                    run.wait_for_step(replica, steps[-1] + 3)
                begin = time.time()
                stop(run)
                assert run.finish() == 143, run.terminal()
                exits.append(time.time() - begin)
            saves.append(saved_at(run, 3) - begin)
            assert [event.step for event in run.events(Resumed)] == steps[1:]
            steps.append(run.events(OuterStep)[-1].step)
        table.row(name, spread(saves), spread(exits), miscounted(run, 3))


def on_slurm(folder: Path, cluster: Cluster, *options: str) -> TrainingRun:
    options = (*OPTIONS, "monarch.scheduler=slurm", "monarch.slurm.gres=none", *options)
    return TrainingRun(folder, *options, namespace=SWITCH, environment=cluster.environment)


def limit_of_the_controller(folder: Path, cluster: Cluster) -> str:
    train = [sys.executable, "-m", "monarch_titan", "train", str(SMALL), "dump_folder=run", *OPTIONS]
    sbatch = ["sbatch", "--wait", "--time=3", f"--wrap={shlex.join(train)}"]
    with TrainingRun(folder, command=sbatch, namespace=SWITCH, environment=cluster.environment) as run:
        run.finish()
    assert run.events(RunFinished)[-1].reason == "the job's time limit"
    return f"saved in {saved_at(run, 3) - run.events(RunEnding)[0].time:.1f} s, {miscounted(run, 3)} samples lost"


def limit_of_the_only_replica(folder: Path, cluster: Cluster) -> str:
    with on_slurm(folder, cluster, "monarch.num_replicas=1", "monarch.slurm.time=2") as run:
        restart = run.wait_for(ReplicaStarted, lambda event: event.attempt == 1, timeout=400)
        first = run.wait_for(Step, lambda event: event.time > restart.time).step
        run.process.terminate()
        run.finish()
    return f"saved step {run.events(OuterStep)[0].step}, continued with {first}"


def sigterm_with_a_queued_peer(folder: Path, cluster: Cluster) -> str:
    with on_slurm(folder, cluster, "monarch.num_replicas=2") as run:
        run.wait_for(Step, lambda event: event.step == 3)
        begin = time.time()
        run.process.terminate()
        run.finish(120)
    return f"saved in {saved_at(run, 1) - begin:.1f} s"


ON_SLURM = [limit_of_the_controller, limit_of_the_only_replica, sigterm_with_a_queued_peer]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--slurm", action="store_true")
    options, table = parser.parse_args(), Tables(__spec__.name)
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        warm.start()
        stack.callback(warm.stop)
        if options.repeats:
            stops(Path(name), table, options.repeats)
        if options.slurm:
            table.begin("on SLURM", "result")
            cluster = stack.enter_context(slurm(Path(name) / "slurm", 1))
            for case in ON_SLURM:
                table.row(case.__name__.replace("_", " "), case(Path(tempfile.mkdtemp(dir=name)), cluster))


if __name__ == "__main__":
    main()
