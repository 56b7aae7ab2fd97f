"""Replicas that fail, and what follows."""

from __future__ import annotations

import dataclasses
import re

import pytest

from monarch_titan.control.events import ReplicaFailed, ReplicaLost, Step
from monarch_titan.control.restart_policy import Action, RecoveryPolicy
from tests.support.controller import REALLOCATE, RESPAWN, START, fail, nothing, policy, settle, train


def test_failed_replica_is_respawned_then_reallocated():
    run = train(lambda run: fail(run, 1, times=3), policy=policy(respawns=2))
    assert run.actions(1) == [START, RESPAWN, REALLOCATE, RESPAWN]
    assert [event.action for event in run.events(ReplicaFailed)] == ["respawn", "reallocate", "respawn"]
    assert run.reason is None


def test_replica_that_had_no_part_of_the_checkpoint_is_no_peer_to_heal_from():
    assert "no other replica is left to heal from" in train(lambda run: fail(run, 1), without_state=[0, 2]).reason
    assert train(lambda run: fail(run, 0), without_state=[0, 2]).reason is None


def test_attempts_are_counted():
    run = train(lambda run: fail(run, 1, times=2))
    assert [replica.launch.attempt for replica in run.replicas if replica.launch.replica == 1] == [0, 1, 2]
    assert [event.attempt for event in run.events(ReplicaFailed)] == [0, 1]


def test_replica_is_given_up_and_the_others_finish():
    run = train(lambda run: fail(run, 1, times=3), policy=policy(max_failures=3))
    assert len(run.actions(1)) == 3
    assert [(event.replica, event.failures, event.cause) for event in run.events(ReplicaLost)] == [(1, 3, "it broke")]
    assert run.reason is None


def test_run_fails_when_too_few_replicas_are_left():
    async def scenario(run):
        await fail(run, 1)
        run[2].fail("out of memory", rank=5)

    run = train(scenario, policy=policy(max_failures=1), ranks=6)
    assert run.reason == (
        "1 of 3 replicas left, monarch.min_replicas is 2; the last failure: replica 2 rank 5: out of memory"
    )


def test_every_replica_counts_where_all_are_needed():
    run = train(lambda run: fail(run, 1), min_replicas=3, policy=policy(max_failures=1))
    assert run.reason.startswith("2 of 3 replicas left, monarch.min_replicas is 3;")


def test_replica_that_can_come_back_does_not_end_a_run_that_needs_all():
    run = train(lambda run: fail(run, 1), min_replicas=3)
    assert run.actions(1) == [START, RESPAWN]
    assert run.reason is None


def test_outer_step_of_its_own_sets_the_failures_in_a_row_back():
    async def scenario(run):
        for outer_step in range(5):
            run[1].commit(outer_step)
            await fail(run, 1)

    run = train(scenario, policy=policy(respawns=2, max_failures=3))
    assert run.actions(1) == [START, *[RESPAWN] * 5]


def test_outer_step_after_healing_does_not_set_them_back():
    async def scenario(run):
        for outer_step in range(3):
            run[1].commit(outer_step, contributed=False)
            await fail(run, 1)

    run = train(scenario, policy=policy(max_failures=3))
    assert len(run.actions(1)) == 3
    assert [event.replica for event in run.events(ReplicaLost)] == [1]


def test_outer_step_that_does_not_commit_does_not_set_them_back():
    async def scenario(run):
        for outer_step in range(3):
            run[1].tell_outer_step(outer_step, committed=False, contributed=True)
            await fail(run, 1)

    assert len(train(scenario, policy=policy(max_failures=3)).actions(1)) == 3


def test_relaunch_waits_as_long_as_the_policy_says():
    asked = []

    class Recorded(RecoveryPolicy):
        def delay(self, failures: int) -> float:
            asked.append(failures)
            return 0.0

    train(lambda run: fail(run, 1, times=3), policy=Recorded())
    assert asked == [0, 0, 0, 1, 2, 3]


def test_policy_of_ones_own_knows_the_cause_and_does_not_end_the_run():
    class Own(RecoveryPolicy):
        def next(self, failures: int, cause: str = "") -> Action:
            return {"out of memory": Action.GIVE_UP, "a bad host": Action.REALLOCATE}[cause]

    async def scenario(run):
        for cause in ("a bad host", "unheard of", "out of memory"):
            run[1].fail(cause)
            await settle()

    run = train(scenario, policy=Own(backoff_seconds=0))
    assert run.actions(1) == [START, REALLOCATE, RESPAWN]
    assert [event.cause for event in run.events(ReplicaFailed)] == [
        "a bad host",
        "unheard of (Own.next raised KeyError: 'unheard of')",
        "out of memory",
    ]


def test_failure_names_replica_rank_step_cause_and_log():
    async def scenario(run):
        run.controller.receive(Step(replica=1, step=7, loss=2.0, tokens=10, seconds=1.0))
        run[1].fail("killed by SIGKILL", rank=1)
        await settle()

    (failed,) = train(scenario, ranks=2).events(ReplicaFailed)
    assert dataclasses.replace(failed, time=0.0) == ReplicaFailed(
        time=0.0, replica=1, attempt=0, rank=1, step=7, cause="killed by SIGKILL", log="a.log", action="respawn"
    )


def test_failure_after_healing_is_at_the_step_of_the_peers():
    async def scenario(run):
        run[1].commit(2, contributed=False, saves=True)
        run[1].fail("killed by SIGKILL")
        await settle()

    assert [failed.step for failed in train(scenario).events(ReplicaFailed)] == [40]


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (ValueError("\n  no such host\n  at line 3"), "ValueError: no such host"),
        (TimeoutError(), r"TimeoutError in run \(.*controller\.py:\d+\)"),
    ],
)
def test_exception_of_a_replica_is_a_failure_told_in_one_line(error, cause):
    async def scenario(run):
        run[1].crash(error)
        await settle()

    run = train(scenario)
    (failed,) = run.events(ReplicaFailed)
    assert re.fullmatch(cause, failed.cause)
    assert run.actions(1) == [START, RESPAWN]


def test_launch_that_raises_is_a_failure():
    async def refuse_once(launch):
        if (launch.replica, launch.attempt) == (1, 0):
            raise OSError("no host")

    def setup(run):
        run.before_launch = refuse_once

    run = train(nothing, setup=setup)
    assert [(event.replica, event.cause) for event in run.events(ReplicaFailed)] == [(1, "OSError: no host")]
    assert run.actions(1) == [RESPAWN]
    assert run.reason is None


def test_failure_is_told_before_what_is_left_of_the_replica_is_stopped():
    async def scenario(run):
        dying = run[1]
        dying.may_stop.clear()
        await fail(run, 1)
        assert len(run.events(ReplicaFailed)) == 1
        assert run[1] is dying, "nothing is launched next to what is left"
        dying.may_stop.set()
        await settle()
        assert run[1] is not dying

    train(scenario)


def test_replica_that_leaves_unasked_is_an_error_rather_than_a_wait_for_ever():
    async def scenario(run):
        run[0].finish()
        await run[0].leave()

    with pytest.raises(AssertionError, match="until it is released"):
        train(scenario)
