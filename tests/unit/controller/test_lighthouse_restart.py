"""The lighthouse is restarted, and all know of it."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace

import pytest

from monarch_titan.control.events import LighthouseFailed, ReplicaFailed
from monarch_titan.control.restart_policy import RecoveryPolicy
from monarch_titan.controller.lighthouse_restart import LighthouseSupervisor
from monarch_titan.runtime import tasks
from monarch_titan.runtime.tasks import ConditionSignal, first_result
from tests.simulators.histories.clock import VirtualTime
from tests.support.controller import RESPAWN, START, FakeReplica, fail, policy, settle, train


def test_lighthouse_that_dies_is_restarted_under_the_next_number():
    async def scenario(run):
        for number in range(2):
            run.lighthouses[number].died.set_result("killed by SIGKILL")
            await settle()

    run = train(scenario)
    assert [lighthouse.attempt for lighthouse in run.lighthouses] == [0, 1, 2]
    assert [event.cause for event in run.events(LighthouseFailed)] == ["killed by SIGKILL"] * 2
    assert not run.events(ReplicaFailed)


def test_all_replicas_know_of_the_new_lighthouse_before_it_starts():
    known = []

    async def scenario(run):
        async def note(_):
            known.extend(replica.lighthouse_attempt for replica in run.replicas)
            assert run.lighthouses[0].stopped

        run.before_lighthouse = note
        run.lighthouses[0].died.set_result("")
        await settle()

    train(scenario)
    assert known == [1, 1, 1]


def test_death_of_the_lighthouse_is_told_before_what_is_left_of_it_is_stopped():
    async def scenario(run):
        run.lighthouses[0].may_stop.clear()
        run.lighthouses[0].died.set_result("frozen")
        await settle()
        assert len(run.events(LighthouseFailed)) == 1
        assert len(run.lighthouses) == 1
        run.lighthouses[0].may_stop.set()

    train(scenario)


def test_replica_that_is_being_stopped_is_not_told():
    async def scenario(run):
        dying = run[1]
        dying.may_stop.clear()
        await fail(run, 1)
        run.lighthouses[0].died.set_result("")
        await settle()
        assert dying.lighthouse_attempt == 0
        dying.may_stop.set()

    assert train(scenario)[1].launch.lighthouse_attempt == 1


def test_replica_launched_during_the_restart_learns_of_it():
    async def scenario(run):
        launching = asyncio.Event()

        async def wait(_):
            await launching.wait()

        run.before_launch = wait
        await fail(run, 1)
        run.lighthouses[0].died.set_result("")
        await settle()
        launching.set()
        await settle()
        assert run[1].launch.lighthouse_attempt == 0
        assert run[1].lighthouse_attempt == 1

    train(scenario)


@pytest.mark.parametrize("answer", ["never", "error"])
def test_replica_launched_during_the_restart_trains_even_if_it_does_not_answer(answer, impatient, monkeypatch):
    launching = asyncio.Event()

    async def wait(_):
        await launching.wait()

    async def scenario(run):
        run.before_launch = wait
        await fail(run, 1)
        run.lighthouses[0].died.set_result("")
        await settle()
        monkeypatch.setattr(FakeReplica, "hear_of_lighthouse", {"never": never, "error": refuse}[answer])
        launching.set()
        while not run[1].runs:
            await asyncio.sleep(0.001)

    async def never(*_):
        await asyncio.Event().wait()

    async def refuse(*_):
        raise ConnectionError("gone")

    run = train(scenario)
    assert run.actions(1) == [START, RESPAWN]
    assert run.reason is None


def test_replica_launched_after_the_restart_is_launched_with_its_number():
    async def scenario(run):
        run.lighthouses[0].died.set_result("")
        await settle()
        await fail(run, 1)

    assert train(scenario)[1].launch.lighthouse_attempt == 1


@pytest.mark.parametrize("answer", ["never", "error"])
def test_replica_that_does_not_answer_does_not_hold_up_the_lighthouse(answer, impatient):
    async def mute(_: int) -> None:
        if answer == "error":
            raise ConnectionError("gone")
        await asyncio.Event().wait()

    async def scenario(run):
        run[1].hear_of_lighthouse = mute
        run.lighthouses[0].died.set_result("")
        while len(run.lighthouses) < 2:
            await asyncio.sleep(0.001)

    run = train(scenario)
    assert [run[0].lighthouse_attempt, run[2].lighthouse_attempt] == [1, 1]


def test_call_that_takes_long_keeps_neither_the_loop_nor_the_process():
    """As reading a checkpoint does, while Ctrl-C is to be heard."""
    over = threading.Event()

    async def interrupted():
        assert await tasks.run_in_thread(lambda: 3) == 3
        with pytest.raises(ZeroDivisionError):
            await tasks.run_in_thread(lambda: 1 / 0)
        async with asyncio.timeout(0.01):
            await tasks.run_in_thread(over.wait)

    with pytest.raises(TimeoutError):
        asyncio.run(interrupted())  # which waits for threads of asyncio's own
    over.set()


def refuse_lighthouses(*attempts):
    async def refuse(number):
        if number in attempts:
            raise OSError("address in use")

    return lambda run: setattr(run, "before_lighthouse", refuse)


async def kill_lighthouse(run):
    if run.lighthouses:
        run.lighthouses[0].died.set_result("killed")
        await settle()


@pytest.mark.parametrize("attempts", [[0], [1, 2]])
def test_lighthouse_that_cannot_be_started_fails_the_run(attempts):
    """At first at once, later after as many tries as a replica has."""
    run = train(kill_lighthouse, setup=refuse_lighthouses(*attempts), policy=policy(max_failures=2))
    assert run.reason == "the lighthouse cannot be started: OSError: address in use"


def test_lighthouse_that_cannot_be_started_again_is_tried_again():
    run = train(kill_lighthouse, setup=refuse_lighthouses(1, 2))
    assert run.reason is None
    assert [event.cause for event in run.events(LighthouseFailed)] == [
        "killed",
        *["it cannot be started: OSError: address in use"] * 2,
    ]
    assert {replica.lighthouse_attempt for replica in run.replicas} == {3}


def test_ranks_have_time_to_read_the_last_quorum_before_they_hear_of_the_next_lighthouse(monkeypatch):
    """Otherwise two members can give that quorum different ids, and wait for each other until a timeout."""
    monkeypatch.undo()
    times = {}

    async def scenario():
        loop, announced = asyncio.get_running_loop(), asyncio.Event()

        async def stop():
            times["stopped"] = loop.time()

        async def announce():
            times["announced"] = loop.time()
            announced.set()
            await asyncio.Future()

        keeper = LighthouseSupervisor(None, lambda: 0, announce, RecoveryPolicy(), ConditionSignal(), lambda _: None)
        server = SimpleNamespace(run=lambda: asyncio.sleep(0, "it died"), stop=stop)
        await first_result(keeper.keep(server), announced.wait())

    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        runner.run(scenario())
    assert times["announced"] - times["stopped"] >= 0.25
