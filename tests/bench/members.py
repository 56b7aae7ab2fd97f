"""A replica that only votes: what the controller, the lighthouse and its peers see of one, without any training."""

from __future__ import annotations

import functools
import time
from dataclasses import dataclass
from typing import Any

import torch
from torchft.process_group import ProcessGroupDummy

from monarch_titan.control.events import OuterStep, Step
from monarch_titan.control.trainer_reports import OuterStepCommitted
from monarch_titan.quorum import manager
from monarch_titan.rank.context import ReplicaAssignment
from monarch_titan.training.trainer import MonarchTrainer

WINDOW = 10.0
"""Seconds between two outer steps."""
EXCHANGE = 0.3
"""Seconds that one takes: as long as this, peers wait for those who heal."""


@dataclass(kw_only=True, slots=True)
class Config(MonarchTrainer.Config):
    """Builds a member of quorums in the place of a trainer."""

    def build(self, **kwargs: Any) -> Any:
        return Member(self, **kwargs)


class Member:
    """Does what the controller, the lighthouse and its peers see of a trainer."""

    def __init__(self, config: Config, *, place: ReplicaAssignment) -> None:
        torch.distributed.init_process_group("gloo")  # with the store that a manager needs
        manager.process_group = lambda *_, **__: ProcessGroupDummy(0, 1)
        self.context, self.step = place.wait(), 0
        self.manager = manager.ReplicaManager(config.fault_tolerance, config.monarch, self.context)
        self.manager.register_state_dict_fn("step", functools.partial(setattr, self, "step"), lambda: self.step)
        self.context.on_failure.callback(self.manager.shutdown, wait=False)

    def train(self) -> None:
        """Until it is killed."""
        replica, report = self.context.replica, self.context.report
        while True:
            if trains := not self.manager.must_heal:
                with self.context.progress.step():
                    time.sleep(WINDOW)
            with self.context.progress.waiting():
                committed = False
                while not committed:
                    self.manager.start_quorum()
                    time.sleep(EXCHANGE)
                    committed = self.manager.should_commit()
            outer_step, members = self.manager.current_step(), self.manager.num_participants()
            self.step += 1
            if trains:
                report(Step(replica=replica, step=self.step, loss=1.0, tokens=1, seconds=WINDOW))
            known = {"outer_step": outer_step, "shard": replica, "batches": self.step, "data": None, "lineage": ""}
            report(OuterStepCommitted(**self.context.ids(), **known))
            told = {"participants": members, "committed": True, "contributed": trains, "seconds": 0.0, "bytes": 0}
            report(OuterStep(replica=replica, outer_step=outer_step, step=self.step, **told))

    def close(self) -> None:
        """Nothing: it never ends by itself."""
