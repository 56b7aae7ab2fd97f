"""Report a trainer's metrics to the controller, and name a replica's run in W&B."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Callable, Mapping
from typing import Any

from monarch_titan import upstream
from monarch_titan.control.events import CodeWarning, Metrics, Step, Validation, WriteFailed
from monarch_titan.errors import message_of
from monarch_titan.float8.counters import counter
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.tensors import significant
from monarch_titan.training.batches.validation import Validations

PATHS = ("all_gather", "reduce_scatter", "dispatch")
"""The FP8 communication paths within a replica."""

REPORTED = ("bytes", "plain_bytes", "seconds")

NO_NUMBER = (
    'the logged value "{name}" is a {kind} and not one number, so the events and the charts omit it: print writes it '
    "to the rank's log"
)


def wandb_names(context: ReplicaContext, environment: Mapping[str, str]) -> dict[str, str]:
    """Return variables that give a replica one W&B run across restarts, grouped with the job's run.

    TorchTitan reads most of them. A user's run id gets a suffix, or the replicas would overwrite each other's curves.
    """
    folder = context.run_folder.path
    run = environment.get("WANDB_RUN_ID") or hashlib.sha256(f"{folder}{folder.stat().st_ino}".encode()).hexdigest()[:12]
    name = environment.get("WANDB_RUN_NAME") or environment.get("WANDB_NAME") or folder.name
    return {
        "WANDB_RUN_ID": f"{run}-{context.replica}-{context.rank}",
        "WANDB_RUN_NAME": f"{name} replica {context.replica}",
        "WANDB_RUN_GROUP": environment.get("WANDB_RUN_GROUP") or name,
        "WANDB_RESUME": "allow",
    }


class StepReporter:
    """A wrapper for TorchTitan's logger that also reports the metrics to the controller.

    Args:
        window: returns the tokens and the seconds that a step's metrics cover.
        loss_tokens: returns the number of tokens in the loss of the step in progress, or None if it is not known.
        validated: gives the weight of a validation's loss.
    """

    def __init__(
        self,
        logger: Any,
        context: ReplicaContext,
        window: Callable[[Any], tuple[int, float]],
        loss_tokens: Callable[[], Any] = lambda: None,
        validated: Validations | None = None,
    ) -> None:
        self._logger = logger
        self._context = context
        self._window = window
        self._loss_tokens = loss_tokens
        self._validated = validated
        self._write_failed = False
        self._dropped: set[str] = set()
        self._float8 = Float8Traffic()
        self._has_logged = False
        self._missed_logs = 0

    def misses_loss(self, *, is_due: bool) -> bool:
        """Note the end of a step, and return whether none has logged. A user's loop may log after its first one."""
        self._missed_logs += is_due and not self._has_logged
        return self._missed_logs > 1

    def log(self, metrics: dict[str, Any], step: int) -> None:
        """Log and report the metrics of a step, of a validation or of user code.

        TorchTitan calls this every ``metrics.log_freq`` steps and after each validation, with the loss averaged over
        the replica's ranks.
        """
        self._forward(metrics, step)
        if (validation_loss := metrics.get("validation_metrics/loss")) is not None:
            loss = float(validation_loss)
            tokens = self._validated.tokens if self._validated else 0
            self._context.report(Validation(replica=self._context.replica, step=step, loss=loss, loss_tokens=tokens))
            return
        if "time_metrics/end_to_end(s)" not in metrics:
            if values := self._numbers(metrics):
                self._context.report(Metrics(replica=self._context.replica, step=step, values=values))
            return
        self._has_logged = True
        tokens, seconds = self._window(metrics)
        loss_tokens = self._loss_tokens()
        if self._context.idle or (loss_tokens is not None and not loss_tokens):  # such a step has no loss
            return
        self._context.report(
            Step(
                replica=self._context.replica,
                step=step,
                loss=float(metrics["loss_metrics/global_avg_loss"]),
                tokens=tokens,
                seconds=round(seconds, 4),
                memory=round(metrics["memory/max_active(GiB)"], 3),
                float8=self._float8.since(),
                loss_tokens=int(loss_tokens or 0),
                grad_norm=significant(metrics.get("grad_norm")),
                lr=significant(next((value for name, value in metrics.items() if name.startswith("lr/")), None)),
                mfu=significant(metrics.get("mfu(%)")) if upstream.accelerator() else None,  # or it assumes an A100
            )
        )

    def _numbers(self, metrics: dict[str, Any]) -> dict[str, float]:
        """Return the values that are numbers, and name each of the others once."""
        numbers = {}
        for name, value in metrics.items():
            try:
                numbers[name] = float(value)
            except (TypeError, ValueError, RuntimeError):  # a text or a picture, which a replica's tracker may take
                if name not in self._dropped:
                    self._dropped.add(name)
                    self._context.report(CodeWarning(reason=NO_NUMBER.format(name=name, kind=type(value).__name__)))
        return numbers

    def _forward(self, metrics: dict[str, Any], step: int) -> None:
        try:
            self._logger.log(metrics, step)
        except OSError as error:  # on a full disk, TensorBoard raises at every step
            if not self._write_failed:
                reason = error.strerror or message_of(error)
                self._context.report(WriteFailed(replica=self._context.replica, step=0, error=reason))
            self._write_failed = True

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_logger"), name)


class Float8Traffic:
    """The FP8 traffic of this process between two reports."""

    def __init__(self) -> None:
        self._before: dict[str, dict[str, float]] = {}

    def since(self) -> dict[str, dict[str, float]]:
        """Return the traffic of each active path since the last call, in the format of ``Step.float8``."""
        deltas = {}
        for path in PATHS:
            now = dataclasses.asdict(counter(path).total())
            before = self._before.get(path, {})
            self._before[path] = now
            deltas[path] = {name: round(value - before.get(name, 0), 4) for name, value in now.items()}
        return {path: {name: delta[name] for name in REPORTED} for path, delta in deltas.items() if delta["messages"]}
