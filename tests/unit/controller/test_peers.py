"""Nobody waits for a replica that is gone, and what it still reports is of the past."""

from __future__ import annotations

import asyncio

import pytest

from monarch_titan.control.events import ReplicaFinished
from monarch_titan.runtime import tasks
from tests.support.controller import RESPAWN, START, fail, settle, train


def test_peers_are_told_at_once_of_an_attempt_that_is_over():
    async def scenario(run):
        dying = run[1]
        dying.may_stop.clear()
        await fail(run, 1)
        assert [run[replica].gone for replica in (0, 2)] == [[(1, 0)]] * 2, "while it is still being stopped"
        dying.may_stop.set()
        await settle()
        await fail(run, 1)
        assert [run[replica].gone for replica in (0, 2)] == [[(1, 0), (1, 1)]] * 2
        assert run[1].gone == []

    train(scenario)


@pytest.mark.parametrize("answer", ["never", "error"])
def test_peer_that_cannot_be_told_holds_up_nothing(monkeypatch, answer):
    async def scenario(run):
        async def mute(replica, attempt):
            if answer == "error":
                raise RuntimeError("it is failing")
            await asyncio.Event().wait()

        monkeypatch.setattr(tasks, "TELL_SECONDS", 0.01)
        run[0].hear_of_peer = mute
        await fail(run, 1)
        await asyncio.sleep(0.05)
        assert run.actions(1) == [START, RESPAWN]

    assert train(scenario).reason is None


def test_nobody_is_told_of_replicas_that_leave_at_the_end():
    assert all(replica.gone == [] for replica in train(lambda run: settle()).replicas)


@pytest.mark.parametrize("relaunched", [False, True], ids=["while it is stopped", "after the relaunch"])
def test_attempt_that_is_over_is_not_held(relaunched):
    async def scenario(run):
        old = run[1]
        if not relaunched:
            old.may_stop.clear()
        await fail(run, 1)
        old.finish(ranks=(0,))
        old.may_stop.set()
        await settle()
        run[1].finish(ranks=(1,))
        run[0].finish()
        run[2].finish()
        await settle()
        assert not run[0].released
        assert len(run.events(ReplicaFinished)) == 2

    assert train(scenario, ranks=2).reason is None


def test_attempt_that_is_over_asks_for_nothing():
    async def scenario(run):
        old = run[1]
        old.may_stop.clear()
        run[0].finish()
        await fail(run, 1)
        old.ask()
        await settle()
        assert run[0].attended == 0
        old.may_stop.set()

    train(scenario)


def test_attempt_that_is_over_has_no_state_to_give():
    async def scenario(run):
        for replica_id in range(2):
            old = run[replica_id]
            await fail(run, replica_id)
            old.commit(1)
        run[2].fail()

    assert "no other replica is left to heal from" in train(scenario).reason
