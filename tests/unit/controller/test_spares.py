"""Hot spares as the controller drives them: who takes a place, who follows, and what becomes of those that fail."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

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


def test_two_that_fail_at_once_get_the_one_spare_and_an_ordinary_relaunch():
    async def scenario(run):
        await be_ready(run)
        run[1].fail()
        run[2].fail()
        await settle()
        assert sorted([run[1].spare, run[2].spare], key=str) == [0, None]
        assert len(run.replicas) == 5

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


def test_spare_knows_the_lighthouse_of_the_moment():
    async def scenario(run):
        await be_ready(run)
        run.lighthouses[0].died.set_result("killed")
        await settle()
        await fail(run, 1)
        assert run[1].spare == 0 and run[1].lighthouse_attempt == 1

    assert len(train(scenario, spares=1).events(LighthouseFailed)) == 1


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
