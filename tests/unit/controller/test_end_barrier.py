"""The end of a run: replicas are held until all have finished and agree."""

from __future__ import annotations

import asyncio

import pytest

from monarch_titan.control.events import OnEndMissed, ReplicaFailed, ReplicaFinished
from monarch_titan.controller import end_barrier
from monarch_titan.runtime.tasks import ConditionSignal
from tests.support.controller import RESPAWN, START, fail, policy, settle, train

DIFFER = (
    "the replicas' global parameters differ at the end, on rank {rank}, where the majority disagrees with "
    "replica {replica}"
)


def test_replicas_are_held_until_all_have_finished():
    async def scenario(run):
        run[0].finish()
        run[1].finish()
        await settle()
        assert not any(replica.released for replica in run.replicas)
        run[2].finish()
        await settle()
        assert all(replica.released for replica in run.replicas)

    assert train(scenario).reason is None


def test_replica_has_finished_when_all_its_ranks_have():
    async def scenario(run):
        run[0].finish(ranks=(0,))
        run[1].finish()
        run[2].finish()
        await settle()
        assert not run[1].released
        assert [event.replica for event in run.events(ReplicaFinished)] == [1, 2]
        run[0].finish(ranks=(1,))

    run = train(scenario, ranks=2)
    assert [(event.replica, event.step, event.outer_step) for event in run.events(ReplicaFinished)] == [
        (1, 60, 3),
        (2, 60, 3),
        (0, 60, 3),
    ]


def test_lost_replica_is_not_waited_for():
    async def scenario(run):
        run[0].finish()
        run[1].finish()
        await fail(run, 2)
        assert run[0].released and run[1].released

    run = train(scenario, policy=policy(max_failures=1))
    assert run.reason is None


@pytest.mark.parametrize(
    ("callbacks", "ranks", "missed"),
    [(["my.Upload"], (0,), [[2]]), (["my.Upload"], (0, 1), []), ([], (0,), [])],
    ids=["one rank lacks it", "it is lost afterwards", "no callback has it"],
)
def test_replica_that_never_got_past_on_end_is_named(callbacks, ranks, missed):
    async def scenario(run):
        run[2].finish(ranks=ranks)
        await fail(run, 2)

    run = train(scenario, ranks=2, policy=policy(max_failures=1), end_callbacks=callbacks)
    assert run.reason is None and [event.replicas for event in run.events(OnEndMissed)] == missed


def test_nobody_attends_while_nobody_asks():
    async def scenario(run):
        run[0].finish()
        run[1].ask()
        run[1].form()
        await settle()

    assert [replica.attended for replica in train(scenario).replicas] == [0, 0, 0]


def test_held_replicas_attend_the_quorum_that_another_asks_for():
    async def scenario(run):
        run[0].finish()
        run[1].finish()
        run[2].ask()
        await settle()
        run[2].form()
        await settle()

    assert [replica.attended for replica in train(scenario).replicas] == [1, 1, 0]


def test_replica_that_failed_while_it_asked_is_attended_when_it_asks_again():
    hosts = asyncio.Event()

    async def wait_for_hosts(_):
        await hosts.wait()

    async def scenario(run):
        run[2].ask()
        run.before_launch = wait_for_hosts
        await fail(run, 2)
        run[0].finish()
        await settle()
        assert run[0].attended == 0
        hosts.set()
        await settle()
        run[2].ask()
        await settle()
        assert run[0].attended == 1
        run[2].form()

    train(scenario)


def test_replica_that_cannot_attend_is_failing_and_relaunched():
    async def gone() -> None:
        raise ConnectionError("gone")

    async def scenario(run):
        run[0].finish()
        run[0].attend = gone
        run[2].ask()
        await settle()
        await fail(run, 0)
        run[2].form()

    run = train(scenario)
    assert run.actions(0) == [START, RESPAWN]
    assert [event.cause for event in run.events(ReplicaFailed)] == ["it broke"]


def test_quorum_that_formed_without_the_late_one_is_attended_again(impatient):
    async def scenario(run):
        run[0].finish()
        run[1].finish()
        run[2].ask()
        while run[0].attended < 3 or run[1].attended < 3:
            await asyncio.sleep(0.001)
        run[2].form()

    assert train(scenario).reason is None


def test_replica_that_is_late_twice_is_attended_twice():
    async def scenario(run):
        run[0].finish()
        for _ in range(2):
            run[2].ask()
            await settle()
            run[2].form()
            await settle()
        assert run[0].attended == 2

    train(scenario)


def test_replica_that_finishes_later_joins_those_that_already_wait_in_a_quorum():
    async def scenario(run):
        run[0].quorum.clear()
        run[0].finish()
        run[2].ask()
        await settle()
        run[1].finish()
        await settle()
        assert [run[0].attended, run[1].attended] == [1, 1]
        run[0].quorum.set()
        run[2].form()

    assert train(scenario).reason is None


def test_replica_that_fails_while_it_attends_is_relaunched():
    async def scenario(run):
        run[0].finish()
        run[0].quorum.clear()
        run[2].ask()
        await settle()
        run[0].quorum.set()  # as the end of its processes does
        await fail(run, 0)
        run[2].form()

    run = train(scenario)
    assert run.actions(0) == [START, RESPAWN]
    assert run.reason is None


def test_held_replica_that_dies_is_relaunched_and_helped_by_its_peers():
    async def scenario(run):
        for replica_id in range(2):
            run[replica_id].finish()
        await fail(run, 0)
        run[0].ask()
        await settle()
        assert run[1].attended == 1
        assert not run[1].released
        run[0].form()
        run[0].finish()
        run[2].finish()
        await settle()
        assert all(run[replica_id].released for replica_id in range(3))

    run = train(scenario)
    assert run.actions(0) == [START, RESPAWN]


def test_nothing_is_relaunched_after_the_release():
    async def scenario(run):
        run[0].leave = nothing_more  # it dies instead of leaving
        for replica in run.replicas:
            replica.finish()
        await settle()
        await fail(run, 0)

    async def nothing_more() -> None:
        return

    run = train(scenario)
    assert run.actions(0) == [START]
    assert run.reason is None


def test_replica_that_dies_of_the_release_does_not_fail_the_run():
    async def scenario(run):
        async def die() -> None:
            run[0].fail()
            raise ConnectionError("gone")

        run[0].leave = die
        for replica in run.replicas:
            replica.finish()

    run = train(scenario)
    assert run.reason is None
    assert not run.events(ReplicaFailed)


@pytest.mark.parametrize(
    ("last", "reason"), [("other", "the replicas' routing biases differ at the end, on rank 0"), ("", None)]
)
def test_biases_of_synchronous_replicas_are_compared_at_the_end(last, reason):
    async def scenario(run):
        for replica_id, digest in enumerate(["same", "same", last]):
            run[replica_id].finish(biases=digest)

    assert train(scenario).reason == reason


def test_global_parameters_that_differ_at_the_end_fail_the_run():
    async def scenario(run):
        for replica_id, state in enumerate(["same", "same", "other"]):
            run[replica_id].finish(ranks=(0,))
            run[replica_id].finish(ranks=(1,), state=state)

    run = train(scenario, ranks=2)
    assert run.reason == DIFFER.format(rank=1, replica=2)
    assert not any(replica.released for replica in run.replicas)


def test_first_of_several_ranks_that_differ_is_named():
    async def scenario(run):
        run[0].finish()
        run[1].finish(state="other")
        run[2].finish()

    assert train(scenario, ranks=2).reason == DIFFER.format(rank=0, replica=1)


def test_two_replicas_that_differ_are_sent_to_an_earlier_step():
    async def scenario(run):
        run[0].finish()
        run[1].finish(state="other")

    assert train(scenario, num_replicas=2).reason.endswith("resume from an earlier step, with checkpoint.load_step")


def test_ranks_of_a_replica_may_differ():
    async def scenario(run):
        for replica in run.replicas:
            replica.finish(ranks=(0,), state="first shard")
            replica.finish(ranks=(1,), state="second shard")

    assert train(scenario, ranks=2).reason is None


def test_replica_that_missed_the_last_outer_step_heals_in_one_more_quorum(impatient):
    async def scenario(run):
        run[0].finish(outer_step=3)
        run[1].finish(outer_step=3)
        run[2].finish(outer_step=2, state="older")
        while not all(replica.attended for replica in run.replicas):
            await asyncio.sleep(0.001)
        run[2].finish(outer_step=3)

    run = train(scenario)
    assert run.reason is None
    assert [event.outer_step for event in run.events(ReplicaFinished)] == [3, 3, 2, 3]


def test_ranks_that_tell_of_their_healing_one_after_the_other_are_waited_for(impatient):
    async def scenario(run):
        run[0].finish(outer_step=3)
        run[1].finish(outer_step=3)
        run[2].finish(outer_step=2, state="older")
        while not all(replica.attended for replica in run.replicas):
            await asyncio.sleep(0.001)
        run[2].finish(outer_step=3, ranks=(0,))
        await settle()
        run[2].finish(outer_step=3, ranks=(1,))

    run = train(scenario, ranks=2)
    assert run.reason is None
    assert [event.outer_step for event in run.events(ReplicaFinished)] == [3, 3, 2, 3]


def test_replica_that_never_reaches_the_last_outer_step_fails_the_run(impatient, monkeypatch):
    monkeypatch.setattr(end_barrier, "ALIGN_SECONDS", 0.1)

    async def scenario(run):
        for replica_id, outer_step in enumerate([3, 3, 2]):
            run[replica_id].finish(outer_step=outer_step)

    run = train(scenario)
    assert run.reason == DIFFER.format(rank=0, replica=2)
    assert all(replica.attended > 0 for replica in run.replicas)


def test_replica_that_dies_in_the_last_quorum_is_waited_for(impatient):
    async def scenario(run):
        for replica_id, outer_step in enumerate([3, 3, 2]):
            run[replica_id].finish(outer_step=outer_step)
        while not run[2].attended:
            await asyncio.sleep(0.001)
        await fail(run, 2)
        assert run.actions(2) == [START, RESPAWN]

    assert train(scenario).reason is None


def test_replica_that_dies_in_the_last_quorum_may_take_long_to_come_back(impatient, monkeypatch):
    monkeypatch.setattr(end_barrier, "ALIGN_SECONDS", 0.05)
    hosts = asyncio.Event()

    async def wait_for_hosts(_):
        await hosts.wait()

    async def scenario(run):
        for replica_id, outer_step in enumerate([3, 3, 2]):
            run[replica_id].finish(outer_step=outer_step)
        while not run[2].attended:
            await asyncio.sleep(0.001)
        run.before_launch = wait_for_hosts
        await fail(run, 2)
        await asyncio.sleep(2 * end_barrier.ALIGN_SECONDS)
        run[1].quorum.clear()
        hosts.set()
        await settle()
        run[2].ask()
        while not run[1].waits:
            await asyncio.sleep(0.001)
        run[2].form()
        run[2].finish()
        await settle()
        assert not run[1].released, "it is still in a quorum"
        run[1].quorum.set()

    run = train(scenario)
    assert run.reason is None
    assert all(run[replica_id].released for replica_id in range(3))


def test_replica_that_healed_to_other_parameters_in_the_last_quorum_fails_the_run(impatient):
    async def scenario(run):
        for replica_id, outer_step in enumerate([3, 3, 2]):
            run[replica_id].finish(outer_step=outer_step)
        while not all(replica.attended for replica in run.replicas):
            await asyncio.sleep(0.001)
        run[2].finish(outer_step=3, state="other")

    assert train(scenario).reason == DIFFER.format(rank=0, replica=2)


def test_nobody_leaves_while_one_waits_in_a_quorum_and_all_help_it_out(impatient):
    async def scenario(run):
        run[0].quorum.clear()
        run[0].finish()
        run[2].ask()
        await settle()
        run[2].form()  # without replica 0, which waits for the next one
        run[1].finish()
        run[2].finish()
        await settle()
        assert not run[1].released
        while not (run[1].attended and run[2].attended):
            await asyncio.sleep(0.001)
        run[0].quorum.set()

    run = train(scenario)
    assert run.reason is None
    assert all(replica.released for replica in run.replicas)


def test_what_comes_about_in_the_moment_of_the_timeout_counts():
    async def wait() -> bool:
        changes, happened = ConditionSignal(), []
        waiting = asyncio.create_task(changes.until(lambda: bool(happened), within=0))
        await asyncio.sleep(0)
        happened.append(True)
        changes.notify()
        return await waiting

    assert asyncio.run(wait())
