"""Another number of replicas, as the controller brings it about."""

from __future__ import annotations

import asyncio

import pytest

from monarch_titan.control.events import (
    CheckpointSaved,
    LighthouseFailed,
    ReplicaFailed,
    ReplicaLeft,
    ReplicaLost,
    Scaled,
)
from monarch_titan.control.folder.requests import RequestRefused
from monarch_titan.control.restart_policy import Action
from monarch_titan.control.trainer_reports import SaveStarted
from monarch_titan.options.sections import Monarch
from tests.support.controller import Run, SavedSteps, fail, policy, settle, train


def majority(replicas: int) -> int:
    return Monarch().replicas_needed(replicas)


async def scale(run: Run, replicas: int) -> None:
    run.controller.scale(replicas, "a test")
    await settle()


async def commit(run: Run, outer_step: int, *replicas: int) -> None:
    for replica in replicas:
        run[replica].commit(outer_step)
    await settle()


def launched(run: Run) -> list[tuple[int, int]]:
    return [(replica.launch.replica, replica.launch.attempt) for replica in run.replicas]


# Replicas join -------------------------------------------------------------------------------------------------------


def test_replicas_that_join_heal_from_the_others():
    async def scenario(run):
        await scale(run, 4)
        assert launched(run)[2:] == [(2, 0), (3, 0)]
        assert all(run[replica].launch.sources.heals for replica in (2, 3))
        assert not run[0].launch.sources.heals

    run = train(scenario, num_replicas=2, max_replicas=4)
    assert [(event.from_replicas, event.to_replicas, event.reason) for event in run.events(Scaled)] == [
        (2, 4, "a test")
    ]
    assert run.reason is None


def test_replica_saves_before_it_leaves():
    async def scenario(run):
        run.controller.scale(2, "a test")
        for replica in range(3):
            run[replica].commit(1, saves=replica == 2)
        await settle()
        assert not run[2].stopped
        run[2].step(21)
        await settle()
        assert run[2].stopped

    assert train(scenario).reason is None


def test_replica_leaves_although_each_save_ends_only_when_the_next_begins():
    figures = {"seconds": 9.0, "paused_seconds": 1.0, "bytes": 8}

    async def scenario(run):
        run.controller.scale(2, "a test")
        for outer_step in (1, 2):
            assert not run[2].stopped, "the save of its first outer step is waited for"
            for replica in range(3):
                run[replica].commit(outer_step, saves=replica == 2)
            if outer_step == 2:
                run.controller.receive(CheckpointSaved(replica=2, step=20, outer_step=1, members=3, **figures))
            run[2].report(SaveStarted, 0, step=20 * outer_step)
            run[2].step(20 * outer_step + 1)
            await settle()
        assert run[2].stopped

    assert train(scenario).reason is None


def test_run_that_ends_early_is_not_scaled():
    async def scenario(run):
        run[0].step(1)
        assert run.controller.end("a test")
        with pytest.raises(RequestRefused, match="already ending"):
            run.controller.scale(2, "a test")

    train(scenario)


def test_as_many_as_there_are_change_nothing():
    async def scenario(run):
        assert run.controller.scale(3, "a test") == "it has 3 replicas"
        await settle()

    assert train(scenario).events(Scaled) == []


def test_replica_that_has_joined_only_now_is_no_peer_to_heal_from():
    async def scenario(run):
        await scale(run, 2)
        await fail(run, 0)

    run = train(scenario, num_replicas=1, min_replicas=1, max_replicas=2)
    assert "left to heal from" in run.reason


def test_replica_that_has_joined_and_healed_is_a_peer_to_heal_from():
    async def scenario(run):
        await scale(run, 2)
        run[1].form(has_state=True)
        await fail(run, 0)

    assert train(scenario, num_replicas=1, min_replicas=1, max_replicas=2).reason is None


def test_quorum_needs_the_new_majority_once_the_replicas_have_their_state():
    async def scenario(run):
        await scale(run, 4)
        assert [each.replicas_needed for each in run.lighthouses] == [2]
        run[2].form(has_state=True)
        await settle()
        assert [each.replicas_needed for each in run.lighthouses] == [2], "the majority of 3"
        run[3].form(has_state=True)
        await settle()
        assert [(each.attempt, each.replicas_needed) for each in run.lighthouses] == [(0, 2), (1, 3)]
        assert {run[replica].lighthouse_attempt for replica in range(4)} == {1}

    run = train(scenario, num_replicas=2, max_replicas=4, replicas_needed=majority)
    assert run.events(LighthouseFailed) == []
    assert run.reason is None


def test_replica_that_cannot_join_costs_the_others_nothing():
    async def scenario(run):
        await scale(run, 3)
        await fail(run, 2, times=2)

    run = train(scenario, num_replicas=2, max_replicas=3, replicas_needed=majority, policy=policy(max_failures=2))
    assert [event.replica for event in run.events(ReplicaLost)] == [2]
    assert run.reason is None


def test_replica_that_was_given_up_is_tried_again():
    async def scenario(run):
        await fail(run, 2, times=2)
        assert run[2].stopped
        await scale(run, 3)
        assert run[2].launch.attempt == 2 and not run[2].stopped

    assert train(scenario, policy=policy(max_failures=2)).reason is None


# Replicas leave ------------------------------------------------------------------------------------------------------


def test_highest_replicas_leave_after_the_outer_step_at_hand():
    async def scenario(run):
        await commit(run, 1, 0, 1, 2)
        await scale(run, 1)
        assert not run[1].stopped and not run[2].stopped
        await commit(run, 2, 1, 2)
        assert not run[1].stopped and not run[2].stopped, "replica 0 may still need them for it"
        await commit(run, 2, 0)
        assert run[1].stopped and run[2].stopped and not run[0].stopped
        assert sorted(run[0].gone) == [(1, 0), (2, 0)]

    run = train(scenario, replicas_needed=majority)
    assert sorted(event.replica for event in run.events(ReplicaLeft)) == [1, 2]
    assert run.events(ReplicaFailed) == []
    assert run.lighthouses[-1].replicas_needed == 1
    assert run.reason is None


def test_replica_leaves_when_all_its_ranks_have_committed():
    async def scenario(run):
        await scale(run, 2)
        await commit(run, 1, 0, 1)
        run[2].commit(1, ranks=(0,))
        await settle()
        assert not run[2].stopped
        run[2].commit(1, ranks=(1,))
        await settle()
        assert run[2].stopped

    assert train(scenario, ranks=2).reason is None


def test_replica_without_a_state_leaves_at_once():
    async def scenario(run):
        await fail(run, 2)
        await scale(run, 2)
        assert run[2].stopped

    assert train(scenario).reason is None


def test_replica_with_the_only_state_stays_until_another_has_it():
    async def scenario(run):
        await fail(run, 0)
        await scale(run, 1)
        await commit(run, 1, 1)
        assert not run[1].stopped
        run[0].form(has_state=True)
        await commit(run, 2, 0, 1)
        assert run[1].stopped

    assert train(scenario, num_replicas=2, min_replicas=1).reason is None


def test_replica_does_not_leave_together_with_one_that_is_given_up():
    async def scenario(run):
        await fail(run, 2)
        run[2].form(has_state=True)
        await scale(run, 3)
        for replica, state in [(0, "same"), (1, "same"), (3, "same"), (2, "other")]:
            run[replica].commit(1, lineage=state, contributed=replica != 2)
        await settle()
        assert run[2].stopped and not run[3].stopped
        await commit(run, 2, 0, 1, 3)
        assert not run[3].stopped, "it is one of the three that must live"

    run = train(scenario, num_replicas=4, min_replicas=3, policy=policy(max_failures=2))
    assert [event.replica for event in run.events(ReplicaLost)] == [2]
    assert run.reason is None


def test_replicas_that_leave_together_do_not_count_on_each_other():
    async def scenario(run):
        await scale(run, 2)
        await fail(run, 0, times=2)
        await commit(run, 1, 1, 2, 3)
        assert not run[1].stopped
        assert sorted([run[2].stopped, run[3].stopped]) == [False, True], "two of the three must live"

    run = train(scenario, num_replicas=4, replicas_needed=majority, policy=policy(max_failures=2))
    assert run.reason is None


def test_replica_that_is_wanted_again_in_the_moment_it_leaves_is_launched_again():
    async def scenario(run):
        await scale(run, 2)
        for replica in range(3):
            run[replica].commit(1)
        await asyncio.sleep(0)
        run.controller.scale(3, "a test")
        await settle()
        assert not run[2].stopped

    assert train(scenario).reason is None


def test_replica_that_fails_while_it_is_to_leave_is_not_relaunched():
    async def scenario(run):
        await scale(run, 2)
        await fail(run, 2)
        assert launched(run) == [(0, 0), (1, 0), (2, 0)]

    run = train(scenario)
    assert [event.action for event in run.events(ReplicaFailed)] == ["give up"]
    assert run.events(ReplicaLost) == []
    assert [event.replica for event in run.events(ReplicaLeft)] == [2]
    assert run.reason is None


def test_replica_that_waits_for_its_relaunch_is_not_relaunched():
    async def scenario(run):
        await fail(run, 2, times=2)
        await scale(run, 2)
        await asyncio.sleep(0.05)
        assert len(launched(run)) == 4

    assert train(scenario, policy=policy(backoff_seconds=0.03)).reason is None


def test_others_do_not_wait_at_the_end_for_one_that_is_to_leave():
    async def scenario(run):
        await scale(run, 2)
        run[0].finish()
        run[1].finish()
        await settle()
        assert run[2].stopped and run[0].released

    assert train(scenario).reason is None


def test_replica_that_left_joins_again_where_it_was():
    async def scenario(run):
        await commit(run, 1, 0, 1, 2)
        await scale(run, 2)
        await commit(run, 2, 0, 1, 2)
        await commit(run, 3, 0, 1)
        await scale(run, 3)
        launch = run[2].launch
        assert (launch.attempt, launch.action, launch.sources.heals) == (1, Action.START, True)
        assert launch.positions == {2: {0: {20: "0.1.0", 40: "0.2.0"}}}

    assert train(scenario).reason is None


def test_replica_that_is_wanted_again_before_it_has_left_stays():
    async def scenario(run):
        await scale(run, 2)
        await scale(run, 3)
        await commit(run, 1, 0, 1, 2)
        assert not run[2].stopped and run[2].launch.attempt == 0

    run = train(scenario)
    assert run.events(ReplicaLeft) == []


def test_only_replica_left_of_two_is_not_taken_for_one_that_restarts_alone():
    async def scenario(run):
        await scale(run, 2)
        run[1].form(has_state=True)
        await fail(run, 0)
        assert run[0].launch.sources.heals

    assert train(scenario, num_replicas=1, min_replicas=1, max_replicas=2, checkpoints=SavedSteps()).reason is None


def test_replica_that_is_scaled_away_before_its_launch_is_no_peer_to_heal_from():
    async def scenario(run):
        run.lighthouse_may_start.set()
        await settle()
        assert len(run.replicas) == 1
        await fail(run, 0)

    def setup(run):
        run.lighthouse_may_start = asyncio.Event()
        run.before_lighthouse = lambda _: run.lighthouse_may_start.wait()
        asyncio.get_running_loop().call_soon(run.controller.scale, 1, "a test")

    run = train(scenario, setup=setup, num_replicas=2, min_replicas=1)
    assert "left to heal from" in run.reason


# What cannot be ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("replicas", "why"),
    [
        (0, "at least 1"),
        (-1, "at least 1"),
        (5, r"at most 4 \(monarch.max_replicas\), got 5"),
    ],
)
def test_numbers_out_of_range_are_refused(replicas, why):
    async def scenario(run):
        with pytest.raises(RequestRefused, match=why):
            run.controller.scale(replicas, "a test")

    run = train(scenario, max_replicas=4, replicas_needed=majority)
    assert run.events(Scaled) == []


def test_fewer_than_min_replicas_are_refused():
    async def scenario(run):
        with pytest.raises(RequestRefused, match=r"at least 2 \(monarch.min_replicas\)"):
            run.controller.scale(1, "a test")

    train(scenario, min_replicas=2)
