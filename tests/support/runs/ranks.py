"""One replica's ranks without a controller: imports TorchTitan once, then forks the ranks of one case after another.

``python -m tests.support.runs.ranks`` reads a case a line from its standard input and answers each with a line. Both
are JSON. A case names a configuration of ``small.py``, overrides and how many ranks to train with; the answer has the
loss and the gradient norm of every step, or why there are none.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
import traceback
from pathlib import Path
from typing import Any

from monarch_titan.launch.contracts import reserved_port
from monarch_titan.titan import installed
from tests.support import ROOT
from tests.support.runs.warm import warmed

SECONDS = 120
"""Longest time for one case; a test needs up to three."""


class Ranks:
    """The process that forks, seen from the tests."""

    def __init__(self, module: str = "tests.support.runs.small") -> None:
        self._module = module
        self._process = subprocess.Popen(
            warmed([sys.executable, "-m", __name__]),
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)},
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def train(self, folder: Path, base: str, ranks: int, *overrides: str) -> Any:
        """``[[loss, gradient norm], ...]``, one pair a step; asserts that all ranks succeeded."""
        case = {"folder": str(folder), "module": self._module, "base": base, "ranks": ranks, "overrides": overrides}
        assert self._process.stdin is not None and self._process.stdout is not None
        print(json.dumps(case), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, "the process that forks has died"
        answer = json.loads(line)
        assert "error" not in answer, answer["error"]
        return answer["steps"]

    def close(self) -> None:
        self._process.communicate(timeout=10)


def main() -> None:
    import monarch_titan.host.preload  # noqa: F401 (the CPU device comes before anything of TorchTitan)

    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what the libraries print is not an answer
    for line in sys.stdin:
        try:
            answer = _train(json.loads(line))
        except (AssertionError, OSError, ValueError) as error:
            answer = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(answer), file=answers, flush=True)


def _train(case: dict[str, Any]) -> dict[str, Any]:
    from monarch_titan.config.checks import check
    from monarch_titan.config.loader import load
    from tests.support.titan import option

    folder, ranks = Path(case["folder"]), case["ranks"]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "base.toml").write_text(f'[torchtitan]\nmodule = "{case["module"]}"\nconfig = "{case["base"]}"\n')
    overrides = [f"dump_folder={folder}", f"monarch.procs_per_host={ranks}", *case["overrides"]]
    config = load(folder / "base.toml", *overrides)
    seed = option(config, "checkpoint.create_seed_checkpoint")
    if not seed:
        installed.cpu().adapt_to_device(config)
        check(config)
    return {"steps": train_on_ranks(config, ranks, seed=seed)}


def train_on_ranks(config: Any, ranks: int, *, seed: bool = False) -> list[list[float]]:
    """Train in forks of this process, and return the loss and the gradient norm of each step."""
    folder = Path(config.dump_folder)
    port, reserved = reserved_port("localhost")
    pids = {}
    for rank in range(ranks):
        if not (pid := os.fork()):
            environment = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
            os.environ.update({key: str(value) for key, value in environment.items()})
            os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=str(port))
            _run_rank(config, folder, rank, seed)
        pids[pid] = rank
    failed = _wait(pids)
    reserved.close()
    assert failed is None, (folder / f"rank_{failed}.log").read_text()[-3000:]
    steps = [json.loads(file.read_text()) for file in sorted(folder.glob("steps_*.json"))]
    assert all(other == steps[0] for other in steps), "ranks disagree on the loss"
    return steps[0] if steps else []


def _run_rank(config: Any, folder: Path, rank: int, seed: bool) -> None:
    """Train and leave the process: 0 for success."""
    log = os.open(folder / f"rank_{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(log, 1)
    os.dup2(log, 2)
    code = 1
    try:
        import torch

        torch.set_num_threads(1)
        installed.compat().start_logging()
        trainer = config.build()
        if seed:
            trainer.checkpointer.save(0, last_step=True)
        else:
            notes = trainer.metrics_processor.logger = Notes()
            trainer.metrics_processor.loggers = [notes]  # its name since TorchTitan 0.5
            trainer.train()
            if not trainer.parallel_dims.pp_enabled or trainer.pp_has_last_stage:
                (folder / f"steps_{rank}.json").write_text(json.dumps(notes.steps))
        torch.distributed.barrier()
        if trainer.checkpointer is not None:
            trainer.checkpointer.close()
        code = 0
    finally:
        if code:
            traceback.print_exc()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


class Notes:
    """In the place of TorchTitan's metrics logger."""

    def __init__(self) -> None:
        self.steps: list[list[float]] = []

    def log(self, metrics: dict[str, Any], step: int) -> None:
        self.steps.append([float(metrics["loss_metrics/global_avg_loss"]), float(metrics["grad_norm"])])

    def close(self) -> None:
        return


def _wait(pids: dict[int, int]) -> int | None:
    """The rank that failed first, or hung; all are gone on return."""
    deadline = time.monotonic() + SECONDS
    failed = None
    while pids and time.monotonic() < deadline and failed is None:
        for pid in list(pids):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                rank = pids.pop(pid)
                failed = rank if status and failed is None else failed
        time.sleep(0.02)
    if failed is None and pids:
        failed = min(pids.values())
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    return failed


if __name__ == "__main__":
    main()
