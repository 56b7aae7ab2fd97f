"""The loggers of metrics. TorchTitan 0.4 has one logger and a switch for each tracker, and 0.5 a list of loggers.

A file has the switches on every release.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from monarch_titan.options.settings import Settings
from monarch_titan.titan import moved_names

LIST = "metrics.loggers"

SWITCHES = {
    "enable_tensorboard": "observability.metrics.TensorBoardLogger",
    "enable_wandb": "observability.metrics.WandBLogger",
}


def _class_of(switch: str) -> type:
    return moved_names.imported(SWITCHES[switch]).Config


def is_on(metrics: Any, switch: str) -> bool:
    if not moved_names.since(5):
        return getattr(metrics, switch)
    return _class_of(switch) in map(type, metrics.loggers)


def set_switch(metrics: Any, switch: str, enable: bool) -> None:
    if not moved_names.since(5):
        setattr(metrics, switch, enable)
    elif not enable:
        metrics.loggers = [each for each in metrics.loggers if type(each) is not _class_of(switch)]
    elif not is_on(metrics, switch):
        metrics.loggers = [*metrics.loggers, _class_of(switch)()]


def take_switches(config: Any, settings: Settings) -> None:
    """Apply the switches where they are no fields, and remove them from ``settings``."""
    if not moved_names.since(5):
        return
    rule = "be [] in a file: set metrics.enable_tensorboard or enable_wandb, and add other loggers in Python"
    settings.require(settings.value(LIST) == [], LIST, rule)
    metrics = dataclasses.replace(config.metrics, loggers=settings.take(LIST, config.metrics.loggers))
    for switch in SWITCHES:
        set_switch(metrics, switch, settings.take(f"metrics.{switch}", is_on(metrics, switch), bool))
    config.metrics = metrics


def selecting_keys(config: Any) -> dict[str, Any]:
    return {"metrics": {switch: is_on(config.metrics, switch) for switch in SWITCHES}} if moved_names.since(5) else {}


def notes(config: Any) -> list[str]:
    """Return a note for each logger that would get nothing. The controller writes only to TensorBoard and W&B."""
    if not moved_names.since(5) or config.monarch.tracker.replicas:
        return []
    others = [type(each) for each in config.metrics.loggers if type(each) not in map(_class_of, SWITCHES)]
    remedy = "set monarch.tracker.replicas = true, and each replica gives it its own"
    return [f"{LIST}: {kind.__qualname__.removesuffix('.Config')} gets no metrics; {remedy}" for kind in others]


@dataclasses.dataclass(frozen=True, slots=True)
class _Loggers:
    """Several loggers with the methods of one."""

    loggers: list[Any]

    def log(self, metrics: dict[str, Any], step: int) -> None:
        for logger in self.loggers:
            logger.log(metrics, step)

    def close(self) -> None:
        for logger in self.loggers:
            logger.close()


def logger_of(processor: Any) -> Any:
    """Return one logger that stands for all those of a metrics processor."""
    return _Loggers(processor.loggers) if moved_names.since(5) else processor.logger


def set_logger(processor: Any, logger: Any) -> None:
    if moved_names.since(5):
        processor.loggers = [logger]
    else:
        processor.logger = logger


def log_within_step(processor: Any) -> None:
    """Let a metrics processor log a step before that ends. This waits for the GPU once per logged step.

    TorchTitan 0.5 logs step 10 during step 11. A callback would then see the weights and the number of step 11, and
    the event of step 10 would come after its outer step, or never if the replica stops there.
    """
    if (log_later := getattr(processor, "log_async", None)) is None:
        return

    def log_now(*arguments: Any, **keywords: Any) -> None:
        log_later(*arguments, **keywords)
        processor.flush()

    processor.log_async = log_now
