"""Hot spares as the controller drives them: who takes a place, who follows, and what becomes of those that fail."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from monarch_titan.control.events import LighthouseFailed, ReplicaFailed, SpareFailed, SpareReady
from monarch_titan.control.restart_policy import Action
from monarch_titan.controller import spares
from monarch_titan.controller.spares import SparePool
from monarch_titan.runtime.tasks import ConditionSignal
from tests.support.controller import FakeReplica, Run, fail, policy, settle, train


async def be_ready(run: Run, number: int = 0) -> FakeReplica:
    """The newest spare of a number, which has just built its model."""
    run.controller.receive(SpareReady(spare=number))
    await settle()
    return [spare for spare in run.spares if spare.spare == number][-1]


def waiting(run: Run) -> list[int]:
    """Numbers of the spares that have no place and live."""
    return sorted(spare.spare for spare in run.spares if spare not in run.replicas and not spare.stopped)


async def ask(run: Run, replica: int) -> None:
    """Have a replica that was relaunched be past its start."""
    run[replica].ask()
    await settle()


def test_spare_takes_the_place_of_a_replica_that_fails():
    async def scenario(run):
        spare = await be_ready(run)
        run[1].commit(1)
        await fail(run, 1)
        assert run[1] is spare
        assert len(run.replicas) == 4, "nothing else was launched"
        launch = spare.launch
        assert (launch.replica, launch.attempt, launch.action, launch.sources.heals) == (1, 1, Action.RESPAWN, True)
        assert launch.positions == {1: {0: {20: "0.1.0"}}}
        assert spare.runs and not spare.stopped

    run = train(scenario, spares=1)
    assert run.reason is None
    assert [event.action for event in run.events(ReplicaFailed)] == ["respawn"]


def test_spare_takes_the_place_once_nothing_is_left_of_the_dead_one():
    async def scenario(run):
        spare, dead = await be_ready(run), run[1]
        dead.may_stop.clear()
        await fail(run, 1)
        assert spare not in run.replicas
        dead.may_stop.set()
        await settle()
        assert run[1] is spare

    assert train(scenario, spares=1).reason is None


def test_next_spare_is_launched_when_the_last_one_is_past_its_start():
    async def scenario(run):
        await be_ready(run)
        await fail(run, 1)
        assert waiting(run) == []
        await ask(run, 1)
        assert waiting(run) == [0]
        await be_ready(run)
        await fail(run, 2)
        assert run[2] is run.spares[1]

    assert train(scenario, spares=1).reason is None


def test_next_spare_is_launched_when_the_one_that_took_a_place_fails_at_once():
    async def scenario(run):
        await be_ready(run)
        await fail(run, 1)
        assert run[1].spare == 0
        await fail(run, 1)
        assert run[1] is run.spares[1], "launched while the first was being stopped"
        assert waiting(run) == []

    assert train(scenario, spares=1).reason is None


def test_spare_that_has_taken_a_place_fails_as_a_replica():
    async def scenario(run):
        await be_ready(run)
        await fail(run, 1, times=2)

    run = train(scenario, spares=1)
    assert [(event.replica, event.attempt) for event in run.events(ReplicaFailed)] == [(1, 0), (1, 1)]
    assert run.events(SpareFailed) == []


def test_two_that_fail_at_once_get_the_one_spare_and_an_ordinary_relaunch():
    async def scenario(run):
        await be_ready(run)
        run[1].fail()
        run[2].fail()
        await settle()
        assert sorted([run[1].spare, run[2].spare], key=str) == [0, None]
        assert len(run.replicas) == 5

    assert train(scenario, spares=1).reason is None


def test_two_that_fail_at_once_get_two_spares():
    async def scenario(run):
        await be_ready(run, 0)
        await be_ready(run, 1)
        run[1].fail()
        run[2].fail()
        await settle()
        assert {run[1].spare, run[2].spare} == {0, 1}

    assert train(scenario, spares=2).reason is None


def test_ready_spare_is_preferred():
    async def scenario(run):
        await be_ready(run, 1)
        await fail(run, 1)
        assert run[1].spare == 1

    assert train(scenario, spares=2).reason is None


def test_spare_that_still_builds_itself_is_ahead_of_a_new_launch():
    async def scenario(run):
        await fail(run, 1)
        assert run[1].spare == 0

    assert train(scenario, spares=1).reason is None


def test_spare_that_is_only_being_launched_is_not_waited_for():
    async def scenario(run):
        await fail(run, 1)
        assert run[1].spare is None
        run.launched.set()
        await settle()
        assert waiting(run) == [0]

    def setup(run):
        run.launched = asyncio.Event()
        run.before_spare = lambda _: run.launched.wait()

    assert train(scenario, setup=setup, spares=1).reason is None


def test_spares_are_launched_when_all_replicas_are():
    async def scenario(run):
        assert run.spares == []
        run.launched.set()
        await settle()
        assert waiting(run) == [0]

    def setup(run):
        run.launched = asyncio.Event()
        run.before_launch = lambda launch: run.launched.wait() if launch.replica == 2 else asyncio.sleep(0)

    assert train(scenario, setup=setup, spares=1).reason is None


def test_spare_that_dies_is_replaced_and_told():
    async def scenario(run):
        (await be_ready(run)).fail("out of memory", rank=1)
        await settle()
        assert [spare.stopped for spare in run.spares] == [True, False]

    run = train(scenario, spares=1, ranks=2)
    (event,) = run.events(SpareFailed)
    assert (event.spare, event.rank, event.cause, event.log) == (0, 1, "out of memory", "a.log")
    assert event.action == "respawn"
    assert run.events(ReplicaFailed) == []


def test_spare_that_always_fails_is_given_up_and_the_run_goes_on():
    async def scenario(run):
        for _ in range(3):
            run.spares[-1].fail()
            await settle()
        await fail(run, 1)
        assert run[1].spare is None

    run = train(scenario, spares=1, policy=policy(max_failures=3))
    assert [event.action for event in run.events(SpareFailed)] == ["respawn", "respawn", "give up"]
    assert len(run.spares) == 3
    assert run.reason is None


def test_spare_that_was_ready_before_it_failed_is_not_given_up():
    async def scenario(run):
        for _ in range(5):
            (await be_ready(run)).fail()
            await settle()

    run = train(scenario, spares=1, policy=policy(max_failures=3))
    assert [event.action for event in run.events(SpareFailed)] == ["respawn"] * 5


def test_spare_that_cannot_be_launched_is_a_failure_of_the_spare():
    async def refuse(_):
        raise OSError("no memory")

    def setup(run):
        run.before_spare = refuse

    run = train(lambda run: fail(run, 1), setup=setup, spares=1, policy=policy(max_failures=2))
    assert [event.cause for event in run.events(SpareFailed)] == ["OSError: no memory"] * 2
    assert run.reason is None


def test_spare_that_does_not_answer_is_passed_over(monkeypatch):
    monkeypatch.setattr(spares, "ASSIGN_SECONDS", 0.01)

    async def scenario(run):
        (await be_ready(run)).may_be_assigned.clear()
        run[1].fail()
        await asyncio.sleep(0.05)
        assert run[1].spare is None and run[1].launch.attempt == 1

    run = train(scenario, spares=1)
    assert [event.cause for event in run.events(SpareFailed)] == ["it gave no answer within 0.01 s"]


def test_spare_that_dies_while_it_is_given_its_place_is_passed_over():
    async def scenario(run):
        spare = await be_ready(run)
        spare.may_be_assigned.clear()
        await fail(run, 1)
        spare.fail("it died")
        await settle()
        assert run[1].spare is None and run[1].launch.attempt == 1

    run = train(scenario, spares=1)
    assert [event.cause for event in run.events(SpareFailed)] == ["it died"]


def test_spare_knows_the_lighthouse_of_the_moment():
    async def scenario(run):
        await be_ready(run)
        run.lighthouses[0].died.set_result("killed")
        await settle()
        await fail(run, 1)
        assert run[1].spare == 0 and run[1].lighthouse_attempt == 1

    assert len(train(scenario, spares=1).events(LighthouseFailed)) == 1


def test_lighthouse_that_dies_while_a_spare_is_given_its_place_is_announced_to_it():
    async def scenario(run):
        spare = await be_ready(run)
        spare.may_be_assigned.clear()
        await fail(run, 1)
        run.lighthouses[0].died.set_result("killed")
        await settle()
        spare.may_be_assigned.set()
        await settle()
        assert run[1] is spare and spare.lighthouse_attempt == 1

    assert train(scenario, spares=1).reason is None


@pytest.mark.parametrize("turns", range(8))
def test_run_cancelled_as_a_spare_fails_stops_everything(turns):
    async def scenario(run):
        run.spares[0].fail()
        for _ in range(turns):
            await asyncio.sleep(0)
        run.task.cancel()

    with pytest.raises(asyncio.CancelledError):
        train(scenario, spares=1)


@pytest.mark.parametrize("turns", range(12))
def test_run_cancelled_while_a_spare_takes_a_place_stops_everything(turns):
    async def scenario(run):
        (await be_ready(run)).may_be_assigned.clear()
        run[1].fail()
        for _ in range(turns):
            await asyncio.sleep(0)
        run.spares[0].may_be_assigned.set()
        run.task.cancel()

    with pytest.raises(asyncio.CancelledError):
        train(scenario, spares=1)


def test_spare_that_is_being_assigned_outlives_the_request_for_it():
    """A slow replica fails and takes its own successor, so the replacement is called off at that moment."""

    async def scenario():
        answered, never = asyncio.Event(), asyncio.Event()
        replica, hosts = Mock(run=never.wait, assign=lambda _: answered.wait(), stop=AsyncMock()), AsyncMock()
        cluster = Mock(launch_spare=AsyncMock(return_value=replica), allocate=AsyncMock(return_value=hosts))
        spares = SparePool(cluster, policy(), ConditionSignal(), lambda _: None, Mock())
        started = asyncio.create_task(spares.start_once(0))
        await settle()
        taken = asyncio.create_task(spares.take(Mock(), lambda: True))
        await settle()
        started.cancel()
        await settle()
        answered.set()
        launched = await taken
        await asyncio.wait([started], timeout=5)
        assert started.cancelled() and launched is not None and not launched.spare_run.done()
        assert not replica.stop.called and not hosts.release.called

    asyncio.run(scenario())
