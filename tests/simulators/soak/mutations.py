"""Faults that earlier versions had, to show that the schedules find them.

python -m tests.simulators.soak --without NAME
"""

from __future__ import annotations

import os
from dataclasses import replace

from monarch_titan.controller.full_restart import FullRestart
from monarch_titan.quorum.manager import ReplicaManager
from monarch_titan.quorum.state_server import StateServer
from monarch_titan.training.loop import TrainLoop
from monarch_titan.training.rank_adapter import RankAdapter

VARIABLE = "MONARCH_TITAN_SOAK_WITHOUT"


def _same_step():
    """A replica that skips steps does not publish them, and only an outer step that saves aligns the steps."""
    commit = TrainLoop._commit
    ReplicaManager.publish_step = lambda self, step: None
    TrainLoop._commit = lambda self, result: commit(
        self, result if result.agreed.saves else replace(result, steps_behind=0)
    )


def _heal_twice():
    """A served state is named after the outer step."""
    send, receive = StateServer.send_checkpoint, StateServer.recv_checkpoint

    def named_by_step(method):
        def call(self, *, step, **keywords):
            self.quorum_id = step
            return method(self, step=step, **keywords)

        return call

    StateServer.send_checkpoint, StateServer.recv_checkpoint = named_by_step(send), named_by_step(receive)


def _bad_copy():
    """A replica restores its copy after a NaN."""
    RankAdapter.is_divergence = lambda self, error: False


def _newest_state():
    """A copy wins over any checkpoint."""
    choose = FullRestart._choose

    async def choose_a_copy(self, stopped):
        checkpoints, self._checkpoints = self._checkpoints, None if self._newest_copies() else self._checkpoints
        try:
            return await choose(self, stopped)
        finally:
            self._checkpoints = checkpoints

    FullRestart._choose = choose_a_copy


FIXES = {each.__name__[1:]: each for each in (_same_step, _heal_twice, _bad_copy, _newest_state)}


def apply():
    """Take the fix that the environment names out of this process."""
    if name := os.environ.get(VARIABLE):
        FIXES[name]()
