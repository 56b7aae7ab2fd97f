"""Sends a run's metrics to W&B, through a subprocess that executes this module.

W&B takes seconds to import, waits for the network, prompts for passwords and blocks at exit. None of that may stall the
controller.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from monarch_titan.errors import one_line
from monarch_titan.runtime.wandb_variables import ORIGINS, RESUME_FROM

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

DEFAULTS = {"WANDB_CONSOLE": "off", "WANDB_INIT_TIMEOUT": "30", "WANDB_FINISH_TIMEOUT": "30"}
"""The timeouts, in seconds, limit starting a run and the final upload. After a timeout, the run stays on disk."""

FINISH_SECONDS = 4.0
"""Wait for W&B's final upload. Must be shorter than the event log's wait for an observer."""

TOLD = 3
"""The exit code of a subprocess that has told why it ends."""


class WandB:
    """Sends one JSON line for each method call on the run. The subprocess answers only with its problems.

    Args:
        began: the time of the run's first start, which tells it from earlier runs in the folder.
        axis: the metric over which W&B draws the others.
    """

    def __init__(
        self, config: MonarchTrainer.Config, folder: Path, began: float, axis: str, *, is_first_start: bool
    ) -> None:
        environment = DEFAULTS | os.environ
        arguments = _init_arguments(environment, folder, began, grouped=config.monarch.tracker.replicas)
        if not is_first_start:  # it continues the run that the first has forked or rewound
            environment = {name: value for name, value in environment.items() if name not in ORIGINS}
        if not any(map(environment.get, ORIGINS)):  # W&B refuses it beside those
            arguments["resume"] = "allow"
        with (folder / "controller.log").open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,  # Ctrl-C must reach only the controller, which then sends the last metrics
            )
        assert self._process.stdin is not None and self._process.stdout is not None
        self._calls = self._process.stdin
        self._problems = self._process.stdout
        os.set_blocking(self._problems.fileno(), False)
        self._has_ended = False
        self._send([arguments | {"config": config.to_dict()}, axis])

    def write(self, values: dict[str, float], step: int, time: float) -> None:
        self._send(["log", {"data": values | {"step": step, "_timestamp": time}}])

    def alert(self, title: str, text: str, step: int) -> None:
        self._send(["alert", {"title": title, "text": text, "level": "ERROR"}])

    def close(self, status: str) -> None:
        self._send(["finish", {"exit_code": int(status == "failed")}])
        with contextlib.suppress(OSError):
            self._calls.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(FINISH_SECONDS)

    def new_problems(self) -> list[str]:
        """Return a sentence for each problem since the last call."""
        if self._has_ended:
            return []
        code = self._process.poll()
        problems = (self._problems.read() or b"").decode(errors="replace").splitlines()
        if code is not None:
            self._has_ended = True
            self._problems.close()
        if code and code != TOLD:
            problems.append(f"W&B gets no more metrics: its process has ended with code {code}, see controller.log")
        return problems

    def _send(self, message: Any) -> None:
        with contextlib.suppress(OSError):  # the process has ended
            self._calls.write(json.dumps(message, default=str).encode() + b"\n")
            self._calls.flush()


def _init_arguments(environment: Mapping[str, str], folder: Path, began: float, *, grouped: bool) -> dict[str, Any]:
    """Return the arguments of ``wandb.init`` from TorchTitan's environment variables. For None, W&B reads its own."""
    getenv = environment.get
    name = getenv("WANDB_RUN_NAME") or getenv("WANDB_NAME") or folder.name
    tags = getenv("WANDB_RUN_TAGS")
    training = f"{folder}{folder.stat().st_ino}{began}"
    rewound = getenv(RESUME_FROM, "").partition("?")[0]
    return {
        "id": getenv("WANDB_RUN_ID") or rewound or hashlib.sha256(training.encode()).hexdigest()[:12],
        "name": name,
        "project": getenv("WANDB_PROJECT") or "torchtitan",
        "entity": getenv("WANDB_TEAM"),
        "notes": getenv("WANDB_RUN_NOTES"),
        "tags": tags.split(",") if tags else None,
        "group": getenv("WANDB_RUN_GROUP") or (name if grouped else None),
        "job_type": getenv("WANDB_RUN_JOB_TYPE"),
        "dir": getenv("WANDB_DIR") or str(folder),
    }


def _serve(tell: Callable[[str], None]) -> None:
    """Carry out the calls. Without a network or a login, log offline for a later sync."""
    lines = map(json.loads, sys.stdin)
    arguments, axis = next(lines)
    import wandb

    try:
        run = wandb.init(**arguments)
    except wandb.Error as error:
        wandb.teardown()  # else the run's id is still in use
        run = wandb.init(**arguments, mode="offline")
        tell(f"W&B logs offline ({one_line(error)}). To upload the run later: wandb sync {arguments['dir']}/wandb")
    run.define_metric(axis)
    run.define_metric("*", step_metric=axis)
    for method, named in lines:
        getattr(run, method)(**named)
    run.finish(exit_code=1)  # does nothing unless the controller was killed


def _main() -> None:
    problems = os.dup(1)
    os.dup2(2, 1)  # what W&B prints belongs in the log

    def tell(line: str) -> None:
        print(line, flush=True)
        with contextlib.suppress(BrokenPipeError):  # the controller has ended
            os.write(problems, f"{line}\n".encode())

    try:
        _serve(tell)
    except Exception as error:  # noqa: BLE001 (W&B may raise anything)
        tell(f"W&B gets no more metrics: {one_line(error)}")
        sys.exit(TOLD)


if __name__ == "__main__":
    _main()
