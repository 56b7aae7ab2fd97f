"""A checkpoint in the middle of a window: its moment, and the agreement of ranks and replicas on its step."""

import asyncio
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist

from monarch_titan.controller.time_limit import time_to_save
from monarch_titan.launch.schedulers import own_job
from monarch_titan.rank.global_request import MAX_STEPS_CUT, GlobalRequest
from monarch_titan.rank.step_vote import KEPT_VOTES, StepVote
from tests.simulators.histories.clock import VirtualTime, now
from tests.support.outer_steps import replicas


def test_first_rank_to_finish_a_step_decides_for_all():
    store = dist.HashStore()
    first, second = StepVote(store, 0), StepVote(store, 1)
    assert [first.decide(False), first.decide(True)] == [second.decide(True), second.decide(False)] == [False, True]
    for _ in range(3 * KEPT_VOTES):
        first.decide(False)
    assert store.num_keys() == KEPT_VOTES


def test_request_is_exact_in_float32():
    request = GlobalRequest(ends=True, saves=True, steps_cut=MAX_STEPS_CUT)
    assert GlobalRequest.merge([(0.0, 0.0), torch.tensor(request.encode()).tolist()]) == request


@pytest.mark.parametrize(("delay", "furthest", "steps_cut"), [(0, 6, 4), (0, 10, 0), (3, 6, 4), (3, 10, 0)])
def test_replicas_that_cut_a_window_learn_the_step_of_the_furthest(delay, furthest, steps_cut):
    def train(replica, steps):
        for step in range(1, steps + 1):
            assert not replica.outcomes
            replica.progress = step, 0
            replica.end_step(cut=step >= min(steps, 11 - delay))  # no effect during a delayed exchange

    pair = replicas(2, sync_steps=10, fragment_sync_delay=delay, fragment_update_alpha=0.5)
    pair[0].manager.peers.together([partial(train, pair[0], 2), partial(train, pair[1], furthest)])
    for replica in pair:
        assert [outcome.committed for outcome in replica.outcomes] == [True]
        assert replica.outcomes[0].agreed.steps_cut == steps_cut
        assert replica.progress[0] + replica.outcomes[0].steps_behind == furthest


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ([None], (False, 0)),
        ([86_400, 86_400], (True, 85_800)),
        ([3600, 3600], (True, 3240)),
        ([300, 300], (True, 240)),
        ([60, 60], (True, 30)),
        ([3600, 7200, 7200], (True, 6840)),
        ([3600, None], (False, 3240)),
        ([3600, "no answer"], (True, 3276)),
    ],
)
def test_checkpoint_is_due_before_a_time_limit_that_may_change(limits, expected):
    answers = iter(limits)

    async def seconds_left():
        limit = next(answers)
        return await asyncio.Future() if limit == "no answer" else limit and limit - now()

    async def wait():
        return await time_to_save(seconds_left, 600), round(now())

    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        assert runner.run(wait()) == expected


def test_time_limit_comes_from_the_environment_without_squeue(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_END_TIME", str(int(time.time()) + 7200))
    assert 6000 < asyncio.run(own_job.seconds_left()) <= 7200
    monkeypatch.delenv("SLURM_JOB_ID")
    assert asyncio.run(own_job.seconds_left()) is None
