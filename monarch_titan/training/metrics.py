"""Report a trainer's metrics to the controller, and name a replica's run in W&B."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from monarch_titan.control.events import Metrics, Step, Validation, WriteFailed
from monarch_titan.float8.counters import counter
from monarch_titan.training.context import ReplicaContext


def wandb_names(context: ReplicaContext, given: Mapping[str, str]) -> dict[str, str]:
    """What makes each replica one run of W&B through all of its lives, in the group of the job's own run.

    TorchTitan reads most of it. With an id of the user's, all replicas would write over one another's curves.
    """
    folder = Path(context.dump_folder).parent
    run = given.get("WANDB_RUN_ID") or hashlib.sha256(f"{folder}{folder.stat().st_ino}".encode()).hexdigest()[:12]
    name = given.get("WANDB_RUN_NAME") or given.get("WANDB_NAME") or folder.name
    return {
        "WANDB_RUN_ID": f"{run}-{context.replica}-{context.rank}",
        "WANDB_RUN_NAME": f"{name} replica {context.replica}",
        "WANDB_RUN_GROUP": given.get("WANDB_RUN_GROUP") or name,
        "WANDB_RESUME": "allow",
    }


class StepReporter:
    """Passes TorchTitan's metrics on to its own logger and the figures of steps and validations to the controller."""

    def __init__(self, logger: Any, context: ReplicaContext, log_freq: int, world_size: int) -> None:
        self._logger, self._context = logger, context
        self._log_freq, self._world_size = log_freq, world_size
        self._refused = False
        self._float8 = Traffic()

    def log(self, metrics: dict[str, Any], step: int) -> None:
        """Called by TorchTitan every ``metrics.log_freq`` steps and after each validation, with the loss averaged over
        the replica's ranks; and by trainers with metrics of their own."""
        self._pass_on(metrics, step)
        if (validated := metrics.get("validation_metrics/loss")) is not None:
            self._context.report(Validation(replica=self._context.replica, step=step, loss=float(validated)))
            return
        if "time_metrics/end_to_end(s)" not in metrics:
            values = {name: float(value) for name, value in metrics.items()}
            self._context.report(Metrics(replica=self._context.replica, step=step, values=values))
            return
        seconds = metrics["time_metrics/end_to_end(s)"] * self._log_freq
        self._context.report(
            Step(
                replica=self._context.replica,
                step=step,
                loss=float(metrics["loss_metrics/global_avg_loss"]),
                tokens=round(metrics["throughput(tps)"] * seconds * self._world_size),
                seconds=round(seconds, 4),
                memory=round(metrics["memory/max_active(GiB)"], 3),
                float8=self._float8.since(),
            )
        )

    def _pass_on(self, metrics: dict[str, Any], step: int) -> None:
        try:
            self._logger.log(metrics, step)
        except OSError as error:  # a full disk; TensorBoard says so again at every step
            if not self._refused:
                why = error.strerror or str(error)
                self._context.report(WriteFailed(replica=self._context.replica, step=0, error=why))
            self._refused = True

    def close(self) -> None:
        self._logger.close()


PATHS = ("all_gather", "reduce_scatter", "dispatch")
"""Those inside a replica."""

REPORTED = ("bytes", "plain_bytes", "seconds")


class Traffic:
    """What the paths of this process have carried from one question to the next."""

    def __init__(self) -> None:
        self._before: dict[str, dict[str, float]] = {}

    def since(self) -> dict[str, dict[str, float]]:
        """Of each path that carried something, as ``Step`` events say it."""
        moved = {}
        for path in PATHS:
            now, before = dataclasses.asdict(counter(path).total()), self._before.get(path, {})
            self._before[path] = now
            moved[path] = {name: round(value - before.get(name, 0), 4) for name, value in now.items()}
        return {path: {name: of[name] for name in REPORTED} for path, of in moved.items() if of["messages"]}
