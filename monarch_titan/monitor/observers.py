"""Builds the event observers that a configuration enables, including callbacks that run on the controller."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from monarch_titan.control.events import Event, ReplicaFailed, Scaled
from monarch_titan.titan import installed
from monarch_titan.training.callbacks import build_callbacks, call, overriding

if TYPE_CHECKING:
    from monarch_titan.options.sections import Monarch
    from monarch_titan.training.trainer import MonarchTrainer

CONTROLLER_HOOKS = ("on_failure", "on_replicas")


def build_observers(config: MonarchTrainer.Config, folder: Path) -> list[Callable[[Event], None]]:
    """Build the observers of a run that writes to ``folder``. Raises ConfigError if one cannot start."""
    observers: list[Callable[[Event], None]] = []
    telemetry = config.monarch.telemetry
    options = installed.titan_options(config)
    if telemetry.prometheus:
        from monarch_titan.monitor.prometheus import PrometheusServer

        observers.append(PrometheusServer(telemetry.prometheus))
    if telemetry.opentelemetry:
        from monarch_titan.monitor.opentelemetry import SpanSender

        observers.append(SpanSender())
    if options.tensorboard or options.wandb:
        from monarch_titan.monitor.trackers import TrackerWriter

        observers.append(TrackerWriter(config, folder))
    if callbacks := callback_observer(config.monarch):
        observers.append(callbacks)
    return observers


def callback_observer(config: Monarch) -> Callable[[Event], None] | None:
    """Return an observer that calls the callbacks' controller hooks, or None if no callback overrides one."""
    paths = overriding(config.callbacks, *CONTROLLER_HOOKS)
    callbacks = build_callbacks(config, paths)

    def callbacks_on_the_controller(event: Event) -> None:
        match event:
            case ReplicaFailed():
                call(callbacks, "on_failure", event)
            case Scaled():
                call(callbacks, "on_replicas", event.to_replicas)

    return callbacks_on_the_controller if paths else None
