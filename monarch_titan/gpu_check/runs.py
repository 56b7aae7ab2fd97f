"""The training runs of ``check``: choosing a model that fits, running it with a time limit, and reading its events."""

from __future__ import annotations

import contextlib
import re
import statistics
import subprocess
import sys
import sysconfig
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import psutil

from monarch_titan import upstream
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.config.loader import load
from monarch_titan.control.events import Event, FallbackUsed, Step, from_json
from monarch_titan.estimate.job_fit import measure
from monarch_titan.gpu_check.probe_process import NotFinished, ProbeFailed
from monarch_titan.launch.local import ranks_per_gpu
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

E = TypeVar("E", bound=Event)

RUN_SECONDS = 1800.0 + 420.0
"""The recipes' limit for a first step, which compiles and tunes, and the time for the other steps."""
STOP_SECONDS = 20.0
"""Time for a run to end its processes, once it has exceeded its limit."""

HERE = (
    *("cluster=local", "data=local_text", "hf_assets_path=byte_tokenizer", "monarch.target_gpu=null", "debug.seed=0"),
    f"dataloader.dataset_path='{sysconfig.get_path('stdlib')}/*.py'",
    *("checkpoint.enable=false", "metrics.log_freq=1", "metrics.enable_tensorboard=false"),
    "monarch.too_few_gpus=share",
)
"""The options with which any recipe runs on this host, without downloads."""

USABLE_MEMORY = 0.9

RUN_MODULE = [sys.executable, "-m"]


@dataclass(frozen=True, slots=True)
class LocalJob:
    """A recipe with the first ``layers`` of its model."""

    layers: int
    recipe: str
    options: tuple[str, ...]

    def config(self, *options: str) -> MonarchTrainer.Config:
        config = load(self.recipe, *self.options, *options)
        model = installed.titan_options(config).model
        model.layers = model.layers[: self.layers]
        return config

    @property
    def name(self) -> str:
        return f"{installed.titan_options(self.config()).model_name} with {self.layers} layers"

    def fits(self, gpus: int, memory: int) -> bool:
        """Return whether the ranks fit on so many GPUs, with ``memory`` bytes each."""
        config = self.config()
        return ranks_per_gpu(config.monarch, gpus) * measure(config).worst.memory.total < USABLE_MEMORY * memory


def local_job(layers: int, recipe: str, replicas: int, ranks: int, *options: str) -> LocalJob:
    """Return a job for this host. Only CUDA and ROCm compile."""
    layout = f"monarch.num_replicas={replicas}", "monarch.hosts_per_replica=1", f"monarch.procs_per_host={ranks}"
    eager = () if upstream.accelerator() == "cuda" else ("compile.enable=false",)
    return LocalJob(layers, recipe, (*HERE, *layout, *eager, *options))


def llama(gpus: int, memory: int) -> LocalJob:
    """Return Llama 3 8B on two replicas with as many layers as fit, or else the debug model."""
    ranks = max(1, gpus // 2)
    large = (local_job(layers, "llama3_8b_diloco", 2, ranks) for layers in (32, 16, 8, 4, 2))
    return next((job for job in large if job.fits(gpus, memory)), local_job(2, "llama3_debug", 2, ranks))


@dataclass(frozen=True, slots=True)
class TrialResult:
    """A run that has succeeded."""

    folder: Path
    events: list[Event]
    host_bytes: int
    """The peak of the host memory that was in use beyond that before the run."""

    def of(self, kind: type[E], replica: int | None = None) -> list[E]:
        return [
            each for each in self.events if isinstance(each, kind) and replica in (None, getattr(each, "replica", None))
        ]

    def step_seconds(self, replica: int = 0) -> float:
        """Return the median time of a step, without the first."""
        return statistics.median(each.seconds for each in self.of(Step, replica)[1:])


class TrialRunner:
    """Runs jobs in subfolders of ``folder``, with the variables that select the GPUs."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self._folder = folder
        self._environment = environment
        self.fallbacks: dict[str, str] = {}
        """Subject -> reason of each fallback that a run has used."""

    def run(self, name: str, job: LocalJob, *options: str, torchrun: int = 0) -> TrialResult:
        """Run a job, with ``torchrun`` ranks of TorchTitan's trainer if that is given. Raises ProbeFailed."""
        folder = self._folder / name
        log = self._folder / f"{name}.log"
        local = f"--rdzv-endpoint={upstream.LOOPBACK}:0", f"--local-addr={upstream.LOOPBACK}", "--rdzv-backend=c10d"
        launcher = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={torchrun}", *local, "-m"]
        arguments = [str(job.layers), job.recipe, *job.options, f"dump_folder={folder}", *options]
        host_bytes = self._execute(
            [*(launcher if torchrun else RUN_MODULE), "monarch_titan.cli.trial", *arguments], log
        )
        lines = RunFolder(folder).events.read_text(encoding="utf-8").splitlines()
        result = TrialResult(folder, [from_json(line) for line in lines], host_bytes)
        self.fallbacks |= {event.subject: event.reason for event in result.of(FallbackUsed)}
        return result

    def _execute(self, command: Sequence[str], log: Path) -> int:
        deadline = time.monotonic() + RUN_SECONDS
        least = psutil.virtual_memory().available
        free = least
        with log.open("a", encoding="utf-8") as file:
            process = psutil.Popen(command, env=self._environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        try:
            while process.poll() is None:
                if time.monotonic() > deadline:
                    raise NotFinished(f"not finished within {RUN_SECONDS:,g} s, which shows no fault")
                least = min(least, psutil.virtual_memory().available)
                time.sleep(0.2)
        finally:
            _end(process)
        if process.returncode:
            raise ProbeFailed(failure_reason(log.read_text(encoding="utf-8", errors="replace"), process.returncode))
        return free - least


def failure_reason(output: str, exit_code: int) -> str:
    """Find the reason in the output of a failed run: the controller's, or else the last error or the last line."""
    if summary := re.search(r"^failed after .*?: (.*?)^step ", output, re.MULTILINE | re.DOTALL):
        return " ".join(summary[1].split())
    lines = output.splitlines() or [f"exit code {exit_code}"]
    errors = [line for line in lines if "Error: " in line and "ChildFailedError" not in line]
    return (errors or lines)[-1].strip()


def _end(process: psutil.Popen) -> None:
    """End a run and its processes, so that the next test finds the GPUs free."""
    if process.poll() is not None:
        return
    with contextlib.suppress(psutil.NoSuchProcess):
        family = [process, *process.children(recursive=True)]
        process.terminate()
        for each in psutil.wait_procs(family, STOP_SECONDS)[1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                each.kill()
