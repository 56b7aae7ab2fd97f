"""Takes a run from one size of its replicas to the next. Each size is an ordinary start, from the last checkpoint.

So a change takes in new data files, and fails for a callback with other tensors on each rank.
"""

from __future__ import annotations

import asyncio
import json
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING

from monarch_titan.control.events import (
    SIZE_CHANGES,
    Event,
    HostsIdle,
    OuterStep,
    ReplicaFailed,
    SizeChanged,
    SizeKept,
    Step,
)
from monarch_titan.control.folder.requests import POLL_SECONDS
from monarch_titan.controller.controller import Controller
from monarch_titan.controller.resizing import ResizePolicy, ResizeProposal, smaller_sizes
from monarch_titan.errors import ConfigError
from monarch_titan.launch.agents.host_table import MachineHealth
from monarch_titan.monitor.save_request import SaveProgress
from monarch_titan.plugin.sizes import ReplicaSizes, checked_at
from monarch_titan.runtime.frozen_sources import FrozenSources

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

TRIES = 3
"""Failures of a replica's ranks after which a new size is given up. The next one would be blamed on its hosts."""


class SizeChanges:
    """What the starts of one command hand on to each other."""

    def __init__(self) -> None:
        self.size: int | None = None
        """The hosts per replica of the next start. None until the run changes them: the checkpoint then decides."""
        self.began = 0.0
        """The epoch time of the first start."""
        self.sizes: ReplicaSizes | None = None
        self.sources: FrozenSources | None = None
        """The user's files as they were at the first start."""
        self.replicas: int | None = None
        """The number that ``scale`` has set."""
        self.health: dict[str, MachineHealth] = {}
        self.news = ""
        """The reason for the next start, as its report gives it."""
        self.stop = threading.Event()
        """Set by the command ``stop``, also between two starts."""
        self.is_pending = False
        """Whether another start follows the present one."""
        self._before: int | None = None
        """The size to return to, until the new one has trained."""
        self._present = 0
        self._proven: set[int] = set()
        """The sizes that have trained."""
        self._has_outer_steps = True
        self._resizing: ResizePolicy | None = None
        self._failures: Counter[int] = Counter()
        self._saves = SaveProgress(has_bucket=False)
        self._fail: Callable[[str], None] = lambda _: None

    def begin(self, config: MonarchTrainer.Config, sizes: ReplicaSizes) -> None:
        """Follow the start of a configuration, which has its size."""
        monarch = config.monarch
        self.sizes = sizes
        self.is_pending = False
        self._failures.clear()
        self._saves = SaveProgress(has_bucket=False)  # the next start loads from the run's folder
        self._present = monarch.hosts_per_replica
        self._has_outer_steps = config.fault_tolerance.enable
        speeds = sizes.speeds
        if monarch.min_hosts_per_replica is None:  # only to tell what the option would gain
            speeds = speeds | dict.fromkeys(smaller_sizes(self._present), 1.0)
        self._resizing = ResizePolicy(self._present, speeds, monarch.num_replicas, monarch.replicas_needed)

    def __call__(self, event: Event) -> None:
        assert self._resizing is not None
        self._resizing(event)
        self._saves(event)
        is_outer_step = isinstance(event, OuterStep) and event.committed
        has_trained = is_outer_step if self._has_outer_steps else isinstance(event, Step)
        if has_trained and not self.is_pending:  # or it is the last step of the size before
            self._before = None
            self._proven.add(self._present)
        if isinstance(event, ReplicaFailed) and event.rank is not None and self._before and not self.is_pending:
            self._failures[event.replica] += 1
            if self._failures[event.replica] == TRIES:
                self._fail(event.cause)

    @property
    def lacking(self) -> int:
        """The hosts that each replica of this start has fewer than configured."""
        assert self.sizes is not None
        return max(self.sizes.speeds) - self._present

    @property
    def may_wait_for_hosts(self) -> bool:
        """Whether hosts that cannot be started are no error, because the run has trained or can with fewer."""
        assert self._resizing is not None and self.sizes is not None
        smaller = [size for size in self.sizes.speeds if size < self._present]
        return self.size is not None or any(size <= self._resizing.healthy for size in smaller)

    async def until_change(
        self, config: MonarchTrainer.Config, controller: Controller, log: Callable[[Event], None]
    ) -> bool:
        """Wait until a change is due, and return whether the replicas save and end. Otherwise none has a state."""
        resizing = self._resizing
        assert resizing is not None
        self._fail = controller.ending.fail
        if config.monarch.min_hosts_per_replica is None:
            await _tell_gain(config, resizing, log)
        while True:
            change = await resizing.due()
            # If the last checkpoint failed, the steps since the one before would be lost. So one is tried first.
            error = await _save(controller, self._saves) if change.training_now else ""
            if controller.ending.has_begun:
                await asyncio.Future()
            if error:
                log(SizeKept(hosts_per_replica=self._present, other=change.hosts_per_replica, reason=error))
                resizing.begin_anew()
            elif error is not None and resizing.due_now() == change:  # the hosts may have changed meanwhile
                self._before = self._present
                self._follow_with(change.hosts_per_replica)
                self.news = f"the replicas have changed from {self._present} to {self.size} hosts"
                log(SizeChanged(from_hosts=self._present, **asdict(change)))
                return controller.is_training and controller.end(SIZE_CHANGES)

    def go_back(self, reason: str, *, has_tried: bool) -> SizeKept | None:
        """Return to the size before, if the change has failed before the new one has trained.

        Args:
            has_tried: whether the failure is the new size's. A smaller one that has never trained is then ruled out.
        """
        if self._before is None or self.size is None or self.sizes is None:
            return None
        kept = SizeKept(hosts_per_replica=self._before, other=self.size, reason=reason)
        if has_tried and self.size < self._before and self.size not in self._proven:
            del self.sizes.speeds[self.size]
        self.news = kept.describe()
        self._follow_with(self._before)
        self._before = None
        return kept

    def _follow_with(self, size: int) -> None:
        assert self._resizing is not None
        self.size = size
        self.replicas = self._resizing.replicas
        self.is_pending = True


async def _save(controller: Controller, saves: SaveProgress) -> str | None:
    """Save a checkpoint, and return the error if that fails. Returns None after a pause if no replica trains now."""
    if controller.is_training:
        step = controller.save()
        while controller.is_training:
            if answer := json.loads(saves.answer(step)):
                return answer.get("error", "")
            await asyncio.sleep(POLL_SECONDS)
        return "the replicas have failed during a checkpoint"
    await asyncio.sleep(POLL_SECONDS)  # they have hosts, and may return from an in-memory checkpoint
    return None


async def _tell_gain(config: MonarchTrainer.Config, resizing: ResizePolicy, log: Callable[[Event], None]) -> None:
    """Log the first change that would be due with the option. Never returns."""
    while not _is_valid(config, change := await resizing.due()):
        resizing.rule_out(change.hosts_per_replica)
    log(HostsIdle(**asdict(change)))
    await asyncio.Future()


def _is_valid(config: MonarchTrainer.Config, change: ResizeProposal) -> bool:
    try:
        checked_at(config, change.hosts_per_replica)
    except ConfigError:
        return False
    return True
