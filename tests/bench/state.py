"""Memory with a kill, and the size and pause of a checkpoint: ``make bench-state ARGUMENTS="--against OLD_CHECKOUT"``.

Memory is the peak of the machine's anonymous and shared memory during a run, so nothing else may run. It is divided by
replicas and parameters after subtracting the same run with a tiny model. The slow disk is simulated: ``fsync`` sleeps
until one disk of 50 MB/s, shared by all replicas, would have taken the file's new bytes.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.bench.common import ENVIRONMENT, Tables
from tests.support import ROOT

HERE = ROOT
JOB = """
torchtitan = {module = "state_model", config = "llama3"}
training = {steps = 12, seq_len = 32, local_batch_size = 1}
activation_checkpoint.mode = "none"
"""
KILL = "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 6']"
OFF, ONCE = "monarch.recovery.copy_interval=0", "monarch.save_inner_optimizer=once"
SMALL, MIDDLE, LARGE = 64, 512, 1024
"""Widths of the model."""


def used_bytes() -> int:
    sizes = dict(line.split()[:2] for line in Path("/proc/meminfo").read_text(encoding="ascii").splitlines())
    return 1024 * (int(sizes["AnonPages:"]) + int(sizes["Shmem:"]))


def train(
    checkout: Path, width: int, replicas: int, *options: str, rate: float = 0, watch: bool = False
) -> dict[str, float]:
    """Train 3 windows of 4 steps, and return the peak memory and what ``state_model`` has noted."""
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(Path(__file__).with_name("state_model.py"), folder)  # the other checkout does not have it
        Path(folder, "run.toml").write_text(JOB, encoding="utf-8")
        variables = {"PYTHONPATH": f"{checkout}{os.pathsep}{folder}", "WIDTH": str(width), "DISK_RATE": str(rate)}
        variables["WATCH"] = "1" * watch
        command = [sys.executable, "-m", "monarch_titan", "train", "run.toml", "dump_folder=run"]
        before = peak = used_bytes()
        with Path(folder, "terminal").open("w", encoding="utf-8") as terminal:
            run = subprocess.Popen(
                [*command, f"monarch.num_replicas={replicas}", f"monarch.min_replicas={replicas}", *options],
                cwd=folder, env=ENVIRONMENT | variables, stdout=terminal, stderr=terminal, stdin=subprocess.DEVNULL,
            )  # fmt: skip
        deadline = time.monotonic() + 1800
        while run.poll() is None and time.monotonic() < deadline:
            peak = max(peak, used_bytes())
            time.sleep(0.02)
        run.kill()
        assert run.wait() == 0, Path(folder, "terminal").read_text(encoding="utf-8")
        files = (path.stat() for path in Path(folder).glob("run/replica_*/checkpoint/step-8/*"))
        found = {"peak": peak - before, "disk": sum({each.st_ino: each.st_size for each in files}.values())}
        for name in {"parameters", "pause", *(path.name.partition("_")[0] for path in Path(folder).glob("* *_*"))}:
            found[name] = max((float(path.read_text() or 0) for path in Path(folder).glob(f"{name}_*")), default=0)
        return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=Path, help="another checkout of this package, to run in turns")
    parser.add_argument("--only", choices=["memory", "size", "pause"])
    arguments, tables = parser.parse_args(), Tables(__spec__.name)
    checkouts = {"this": HERE} | ({"other": arguments.against.resolve()} if arguments.against else {})
    saves = "checkpoint.enable=true", "checkpoint.last_save_model_only=false"
    if arguments.only in (None, "memory"):
        tables.begin("checkout", "copies", "parameters", "peak, GiB", "bytes per parameter and replica")
        small = {name: train(checkout, SMALL, 2, *saves, KILL) for name, checkout in checkouts.items()}
        for copies in ((), (OFF,)):
            for name, checkout in checkouts.items():
                large = train(checkout, LARGE, 2, *saves, KILL, *copies)
                slope = (large["peak"] - small[name]["peak"]) / (large["parameters"] - small[name]["parameters"]) / 2
                tables.row(
                    name,
                    "off" if copies else "on",
                    int(large["parameters"]),
                    round(large["peak"] / 2**30, 2),
                    round(slope, 1),
                )
    saves += ("checkpoint.interval=8",)
    if arguments.only in (None, "size"):
        tables.begin("checkout", "inner optimizer", "parameters", "bytes per parameter of 4 replicas")
        for name, options in [*((name, ()) for name in checkouts), ("this", (ONCE,))]:
            run = train(checkouts[name], MIDDLE, 4, *saves, OFF, "training.steps=8", *options)
            size = round(run["disk"] / run["parameters"], 1)
            tables.row(name, "once" if options else "each", int(run["parameters"]), size)
    if arguments.only in (None, "pause"):
        tables.begin("checkout", "disk", "parameters", "longest pause of 2 replicas, s")
        for rate in (0, 50e6):
            for name, checkout in checkouts.items():
                run = train(checkout, LARGE, 2, *saves, rate=rate)
                tables.row(name, "50 MB/s" if rate else "as it is", int(run["parameters"]), round(run["pause"], 2))


if __name__ == "__main__":
    main()
