"""A training under either launcher. Both are timed by the lines that TorchTitan logs for their steps."""

import contextlib
import os
import re
import subprocess
import sys
import time
from datetime import UTC, datetime
from typing import NamedTuple

import psutil

from monarch_titan.control.events import CheckpointSaved, ReplicaStarted, from_json
from monarch_titan.runtime.file_io import COLOURS
from tests.support import ROOT

STEP = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d[,.]\d+).*step: +(\d+) +loss: +(\S+).*memory: +([\d.]+)GiB")
JOB = "tests.bench.gpu.job"


class NotMeasured(Exception):
    """A run has ended, or the time is up."""


class LoggedStep(NamedTuple):
    number: int
    time: float
    loss: float
    reserved: float
    """GiB of the GPU."""


class Run:
    """Starts a Python module in ``work``, and kills all its processes at the end of the ``with`` block."""

    def __init__(self, work, name, deadline, *arguments):
        self.folder = work / name
        self._output = work / f"{name}.log"
        self._deadline = deadline
        variables = os.environ | {"TZ": "UTC", "PYTHONUNBUFFERED": "1"}
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
        variables["HF_DATASETS_CACHE"] = str(work / "datasets")
        with self._output.open("w", encoding="utf-8") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._process = psutil.Popen([sys.executable, "-m", *arguments], cwd=work, env=variables, **streams)
        self._family = set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._note_family()
        for each in (self._process, *self._family):
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
        psutil.wait_procs([self._process, *self._family], 10)
        for path in self.folder.rglob("*.distcp"):  # 15 GB for each save
            path.unlink()

    def _note_family(self):
        with contextlib.suppress(psutil.NoSuchProcess):
            self._family |= set(self._process.children(recursive=True))

    def log(self, replica):
        return self._output

    def steps(self, replica=0):
        log = self.log(replica)
        text = COLOURS.sub("", log.read_text(encoding="utf-8", errors="replace")) if log.exists() else ""
        return [
            LoggedStep(
                int(number), datetime.fromisoformat(at).replace(tzinfo=UTC).timestamp(), float(loss), float(held)
            )
            for at, number, loss, held in STEP.findall(text)
        ]

    def wait_for(self, find):
        """Return the first true result of ``find``. Raises NotMeasured."""
        while not (found := find()):
            if self._process.poll() is not None:
                raise NotMeasured(f"the run has ended, see {self._output}")
            if time.monotonic() > self._deadline:
                raise NotMeasured("the time is up")
            time.sleep(0.1)
        return found

    def step(self, number, replica=0):
        """Wait for a step, or for a later one if that is skipped."""
        return self.wait_for(lambda: next((each for each in self.steps(replica) if each.number >= number), None))

    def seconds_per_step(self, first, last):
        """Return the mean time of the steps after ``first``."""
        return (self.step(last).time - self.step(first).time) / (last - first)

    def kill_and_time_next_step(self, replica=0):
        """Kill a rank just after one of its steps."""
        latest = self.step(self.steps(replica)[-1].number + 1, replica)
        self._note_family()  # its children lose their parent
        rank = self.rank(replica)
        rank.kill()
        killed = time.time()
        rank.wait(30)
        count = len(self.steps(replica))
        step = self.wait_for(lambda: self.steps(replica)[count:])[0]
        return step.time - killed, latest.number + 1 - step.number


class Torchrun(Run):
    def __init__(self, work, deadline):
        launcher = ("torch.distributed.run", "--nproc-per-node=1", "--max-restarts=1", "--rdzv-backend=c10d")
        here = ("--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1")
        job = ("-m", "tests.bench.gpu.stock", "--module", JOB, "--config", "llama")
        super().__init__(work, "torchrun", deadline, *launcher, *here, *job)

    def rank(self, replica):
        (rank,) = self._process.children()
        return rank

    def has_saved(self, step):
        return (self.folder / "checkpoint" / f"step-{step}" / ".metadata").exists()


class Ours(Run):
    def __init__(self, work, name, deadline, *arguments):
        super().__init__(work, name, deadline, *arguments, f"dump_folder={name}")

    def log(self, replica):
        return self.folder / f"replica_{replica}" / "rank_0.log"

    def events(self, kind):
        lines = (self.folder / "events.jsonl").read_text(encoding="utf-8").rpartition("\n")[0].splitlines()
        return [event for event in map(from_json, lines) if isinstance(event, kind)]

    def rank(self, replica):
        return psutil.Process([each for each in self.events(ReplicaStarted) if each.replica == replica][-1].pids[0])

    def has_saved(self, step):
        return any(each.step == step for each in self.events(CheckpointSaved))
