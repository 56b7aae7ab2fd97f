"""Keep changed optimizer options when a checkpoint is loaded, and set learning rates."""

from __future__ import annotations

import contextlib
import inspect
import itertools
import re
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

FROM_IMPLEMENTATION = {"fused", "foreach"}
"""The options of a parameter group that TorchTitan derives from ``optimizer.implementation``."""


class ChangedOptions:
    """A hook that keeps the optimizer options that the user changed since the checkpoint.

    TorchTitan saves and loads each parameter group's options together with the optimizer state. All other values of a
    group, set by the optimizer or by a callback, are still loaded.

    Args:
        optimizers: the optimizers built from the configuration.
        section: the configuration's ``[optimizer]`` as checkpoints record it.
    """

    def __init__(self, optimizers: Iterable[Optimizer], section: Mapping[str, Any]) -> None:
        self._section = section
        self.stored: Mapping[str, Any] = {}
        """The ``[optimizer]`` section that the checkpoint was written with; empty if unknown."""
        for optimizer in optimizers:
            optimizer.register_load_state_dict_pre_hook(self._keep_changed)

    def _keep_changed(self, optimizer: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        pairs = zip(optimizer.param_groups, state["param_groups"], strict=True)
        return state | {"param_groups": [stored | self._changed(optimizer, group) for group, stored in pairs]}

    def _changed(self, optimizer: Optimizer, group: dict[str, Any]) -> dict[str, Any]:
        """Return the current values of a group's changed options."""
        if self.stored == self._section or not group["params"]:
            return {}
        before, now = (_group(section, group["param_names"][0]) for section in (self.stored, self._section))
        if before.get("optimizer_name") == now.get("optimizer_name") is not None:
            old = before["optimizer_kwargs"]
            new = now["optimizer_kwargs"]
            names = {name for name in old.keys() | new.keys() if old.get(name) != new.get(name)}
            if self.stored.get("implementation") != self._section.get("implementation"):
                names |= FROM_IMPLEMENTATION
        else:
            names = _arguments(type(optimizer))
        if "lr" in names:
            names.add("initial_lr")
        return {name: value for name, value in group.items() if name in names - {"params"}}


def _group(section: Mapping[str, Any], parameter: str) -> Mapping[str, Any]:
    """Return the first entry of ``optimizer.param_groups`` that matches a parameter."""
    groups = section.get("param_groups") or []
    return next((group for group in groups if re.search(group["pattern"], parameter)), {})


def _arguments(kind: type[Optimizer]) -> set[str]:
    """Return the argument names of an optimizer and its base classes. AdamW, for example, derives from Adam."""
    return {name for base in kind.__mro__ for name in inspect.signature(base.__init__).parameters}


@contextlib.contextmanager
def allocating_state(optimizers: Iterable[Optimizer], has_state: Callable[[str], bool]) -> Generator[None]:
    """Let TorchTitan allocate optimizer state for the parameters that ``has_state`` accepts by name, frozen or not."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    before = [(parameter, parameter.requires_grad) for group in groups for parameter in group["params"]]
    for group in groups:
        for name, parameter in zip(group.get("param_names") or itertools.repeat(""), group["params"], strict=False):
            parameter.requires_grad_(has_state(name))
    try:
        yield
    finally:
        for parameter, requires_grad in before:
            parameter.requires_grad_(requires_grad)


def follow_schedules(schedulers: Iterable[LRScheduler]) -> None:
    """Set the learning rates that the schedules have reached.

    A checkpoint holds the next step's rate according to the old schedule.
    """
    for scheduler in schedulers:
        set_rates(scheduler.optimizer, scheduler.get_last_lr())


def hold_schedules(schedulers: Iterable[Any], last: int) -> None:
    """Keep the learning rates of step ``last`` from then on, as TorchTitan does since 0.4."""
    for scheduler in schedulers:
        scheduler.lr_lambdas = [lambda step, factor=factor: factor(min(step, last)) for factor in scheduler.lr_lambdas]


def rewind_schedules(container: Any, steps: int) -> None:
    """Take the schedules of a trainer's ``lr_schedulers`` back by some steps."""
    for scheduler in container.schedulers:
        scheduler.last_epoch -= steps + 1
    container.step()


def set_rates(optimizer: Optimizer, rates: Iterable[float | torch.Tensor]) -> None:
    """Set the learning rate of each parameter group. A tensor is updated in place."""
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        if isinstance(group["lr"], torch.Tensor):
            group["lr"].fill_(rate)
        else:
            group["lr"] = rate


def scale_learning_rate(container: Any, factor: float) -> None:
    """Multiply the schedules of a trainer's ``lr_schedulers`` by ``factor``, which replaces any earlier factor."""
    for scheduler in container.schedulers:
        groups = scheduler.optimizer.param_groups
        scheduler.base_lrs = [factor * group["initial_lr"] for group in groups]
        schedules = zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
        set_rates(scheduler.optimizer, [base * schedule(scheduler.last_epoch) for base, schedule in schedules])
