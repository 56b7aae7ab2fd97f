"""Whom a replica can heal from."""

from __future__ import annotations

import pytest

from monarch_titan.control.events import ReplicaBehind, ReplicaFailed, RunEnding, Step
from tests.support.controller import RESPAWN, START, Run, SavedSteps, fail, policy, settle, train


def test_replicas_are_told_to_end_early_once_any_has_trained():
    async def scenario(run: Run) -> None:
        assert not run.controller.end("SIGINT"), "there is nothing to save yet"
        run.controller.receive(Step(replica=0, step=1, loss=1.0, tokens=1, seconds=1.0))
        assert run.controller.end("SIGINT")
        await settle()
        assert all(replica.ends for replica in run.replicas)

    assert [event.reason for event in train(scenario).events(RunEnding)] == ["SIGINT"]


def test_relaunched_replica_says_once_that_it_waits_to_heal():
    async def scenario(run: Run) -> None:
        run[1].ask()
        assert not run.events(ReplicaBehind)
        await fail(run, 1)
        for _ in range(2):
            run[1].ask()
            run[1].form(has_state=False)

    assert [event.replica for event in train(scenario).events(ReplicaBehind)] == [1]


def test_run_whose_replicas_all_fail_ends_at_once_with_the_cause():
    async def scenario(run):
        for replica_id in range(3):
            run[replica_id].fail("ValueError: bad data", rank=0)
            await settle()

    run = train(scenario)
    assert run.reason == "replica 2 rank 0 failed and no other replica is left to heal from: ValueError: bad data"
    assert [event.action for event in run.events(ReplicaFailed)] == ["respawn", "respawn", "give up"]


def test_quorum_of_replicas_that_need_a_state_gives_them_none():
    async def scenario(run):
        for replica_id in range(2):
            await fail(run, replica_id)
            run[replica_id].ask()
            run[replica_id].form()
        run[2].fail()

    assert "no other replica is left to heal from" in train(scenario).reason


def test_replica_that_has_caught_up_can_heal_the_others():
    async def scenario(run):
        await fail(run, 0)
        run[0].commit(1, contributed=False)
        await fail(run, 1)
        await fail(run, 2)

    run = train(scenario)
    assert run.actions(2) == [START, RESPAWN]
    assert run.reason is None


@pytest.mark.parametrize("ranks_that_healed", [1, 2])
def test_replica_that_has_healed_on_all_ranks_can_heal_the_others(ranks_that_healed):
    async def scenario(run):
        await fail(run, 0)
        for rank in range(ranks_that_healed):
            run[0].form(rank, has_state=True)
        await fail(run, 1)

    run = train(scenario, num_replicas=2, min_replicas=2, ranks=2)
    healed = "replica 1 failed and no other replica is left to heal from: it broke" if ranks_that_healed < 2 else None
    assert run.reason == healed


def test_replica_that_took_the_final_state_can_heal_the_others():
    async def scenario(run):
        await fail(run, 0)
        run[0].finish()
        await fail(run, 1)
        await fail(run, 2)

    assert train(scenario).reason is None


def test_only_replica_is_not_relaunched_without_a_checkpoint():
    run = train(lambda run: fail(run, 0), num_replicas=1, min_replicas=1)
    assert run.actions(0) == [START]
    assert run.reason == "replica 0 failed and no other replica is left to heal from: it broke"


def test_only_replica_restarts_from_its_checkpoint():
    saved = SavedSteps()
    run = train(lambda run: fail(run, 0, times=2), num_replicas=1, min_replicas=1, checkpoints=saved)
    assert run.actions(0) == [START, RESPAWN, RESPAWN]
    assert saved.verified == 2, "for the newest, each time"
    assert run.reason is None


def test_only_replica_without_outer_steps_is_not_given_up_as_long_as_it_gets_on():
    async def scenario(run):
        for step in (5, 9, 20, 9):
            run[0].begin(1)
            run[0].step(step)
            await fail(run, 0)

    alone = {"num_replicas": 1, "min_replicas": 1, "checkpoints": SavedSteps(), "policy": policy(max_failures=2)}
    run = train(scenario, outer_steps=False, **alone)
    assert run.reason.startswith("0 of 1 replicas left"), "the last one had not got on"
    assert len(run.actions(0)) == 4


def test_only_replica_whose_steps_are_not_new_is_given_up():
    async def scenario(run):
        for step in (45, 43, 42):
            for outer_step in (1, 2):
                run[0].commit(outer_step)
            run[0].begin(step)
            await fail(run, 0)

    alone = {"num_replicas": 1, "min_replicas": 1, "checkpoints": SavedSteps(), "policy": policy(max_failures=3)}
    run = train(scenario, **alone)
    assert run.reason.startswith("0 of 1 replicas left") and len(run.actions(0)) == 3


def test_only_replica_is_given_up_after_max_failures():
    options = {"num_replicas": 1, "min_replicas": 1, "checkpoints": SavedSteps(), "policy": policy(max_failures=2)}
    run = train(lambda run: fail(run, 0, times=2), **options)
    assert run.reason.startswith("0 of 1 replicas left")
