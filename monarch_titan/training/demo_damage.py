"""The damage of ``monarch-titan demo --damage``."""

from __future__ import annotations

import os

from monarch_titan.control.events import FaultInjected
from monarch_titan.rank.tensors import local, sharded
from monarch_titan.training.callback import Callback

FACTOR = -100


class Damage(Callback):
    """Multiplies one rank's shard of the model's last matrix by ``FACTOR`` once, as a faulty GPU might."""

    def __init__(self, replica: int, rank: int, step: int) -> None:
        self._due: tuple[int, int, int, int] | None = replica, 0, rank, step

    def on_step(self) -> None:
        context = self.trainer.context
        if self._due == (context.replica, context.attempt, context.rank, self.trainer.step):
            *_, matrix = (each for each in sharded(self.trainer.model_parts[-1]).parameters() if each.dim() > 1)
            local(matrix).mul_(FACTOR)
            self._due = None
            place = {"replica": context.replica, "rank": context.rank, "step": self.trainer.step}
            context.report(FaultInjected(**place, pid=os.getpid(), signal="weight damage"))
