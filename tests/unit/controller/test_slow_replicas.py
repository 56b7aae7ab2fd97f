"""The controller's limits on the windows of slow replicas, and their replacement."""

from __future__ import annotations

import asyncio

import pytest

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import ReplicaFailed, ReplicaReplaced, SpareLeft, SpareReady
from monarch_titan.control.trainer_reports import WindowTimed
from monarch_titan.controller import stragglers
from monarch_titan.controller.straggler_replacement import SLOW_WINDOWS
from tests.support.controller import fail, policy, settle, train

USUAL = 0.04


@pytest.fixture(autouse=True)
def short_grace(monkeypatch):
    monkeypatch.setattr(stragglers, "MIN_GRACE_SECONDS", 0.005)


def arrive(run, replica, outer_step, seconds=USUAL, cut=False):
    run[replica].report(WindowTimed, 0, outer_step=outer_step, training_seconds=seconds, cut=cut)


def limits(run, replica):
    return [(order.outer_step, round(order.seconds, 4)) for order in run[replica].limits]


async def windows(run, outer_steps, slow=(2,)):
    for outer_step in outer_steps:
        for replica in sorted(range(3), key=slow.__contains__):
            arrive(run, replica, outer_step, 2 * USUAL if replica in slow else USUAL, cut=replica in slow)
        for replica in range(3):
            run[replica].form()
            run[replica].commit(outer_step + 1)
        await settle()


async def spare_is_ready(run):
    run.controller.receive(SpareReady(spare=0))
    await settle()


def test_late_replica_is_limited_after_a_grace_and_then_in_advance_until_it_recovers():
    async def scenario(run):
        arrive(run, 0, 1)
        await asyncio.sleep(USUAL)
        assert limits(run, 2) == [], "one of three is not most"
        arrive(run, 1, 1)
        await asyncio.sleep(USUAL)
        assert limits(run, 2) == [(1, 0.05)]
        arrive(run, 2, 1, 2 * USUAL, cut=True)
        await settle()
        assert limits(run, 2) == [(1, 0.05)], "one slow window may be due to a stall"
        await windows(run, [2])
        assert limits(run, 2) == [(1, 0.05), (3, USUAL)]
        arrive(run, 2, 3, 1.1 * USUAL, cut=True)  # it is early now, and no measure for the others
        arrive(run, 0, 3)
        await asyncio.sleep(USUAL)
        arrive(run, 1, 3)
        await asyncio.sleep(USUAL)
        assert [limits(run, replica) for replica in range(3)] == [[], [], [(1, 0.05), (3, USUAL)]]

    assert train(scenario).reason is None


@pytest.mark.parametrize(
    ("factor", "seconds", "least"), [(0, 9.0, 0.005), (None, 1.2 * USUAL, 0.005), (None, 4.0, 5.0)]
)
def test_no_limit_without_the_option_or_within_the_grace(monkeypatch, factor, seconds, least):
    monkeypatch.setattr(stragglers, "MIN_GRACE_SECONDS", least)

    async def scenario(run):
        for replica, own in enumerate((USUAL, USUAL, seconds)):
            arrive(run, replica, 1, own)
        await asyncio.sleep(USUAL)
        assert limits(run, 2) == []

    train(scenario, policy=policy(max_window_factor=factor))


def test_slow_replica_contributes_until_a_spare_is_ready_and_a_slow_successor_stays():
    async def scenario(run):
        slow = run[2]
        await windows(run, range(SLOW_WINDOWS + 2))
        await spare_is_ready(run)
        assert run[2] is slow and not slow.stopped, "it leaves only after an outer step"
        await windows(run, [SLOW_WINDOWS + 2])
        assert run[2] is run.spares[0] and slow.stopped and slow.hosts.bad
        await windows(run, range(10, 12), slow=())
        await spare_is_ready(run)
        await windows(run, range(12, 12 + 2 * SLOW_WINDOWS))
        assert run[2] is run.spares[0]

    run = train(scenario, spares=1)
    assert [(event.replica, event.speed) for event in run.events(ReplicaReplaced)] == [(2, 0.5)]
    assert run.reason is None and not run.events(ReplicaFailed)


def test_failed_replica_gets_the_spare_before_a_slow_one():
    async def scenario(run):
        slow = run[2]
        await windows(run, range(SLOW_WINDOWS))
        await spare_is_ready(run)
        await fail(run, 0)
        await windows(run, range(SLOW_WINDOWS, SLOW_WINDOWS + 3))
        assert run[0] is run.spares[0] and run[2] is slow and not slow.stopped

    assert not train(scenario, spares=1).events(ReplicaReplaced)


def test_another_spare_is_started_if_the_first_fails_or_goes_to_a_failed_replica():
    async def scenario(run):
        await windows(run, range(SLOW_WINDOWS))
        run.spares[0].fail()
        await settle()
        await fail(run, 0)
        await windows(run, [SLOW_WINDOWS])
        await spare_is_ready(run)
        await windows(run, [SLOW_WINDOWS + 1])
        assert [run[0], run[2]] == run.spares[1:]

    assert len(train(scenario, hosted_lighthouse=True).events(ReplicaReplaced)) == 1


def test_hosts_for_a_replacement_are_released_when_the_replica_recovers():
    async def scenario(run):
        await windows(run, range(SLOW_WINDOWS - 1))
        assert not run.spares
        await windows(run, [SLOW_WINDOWS - 1])
        (spare,) = run.spares
        await windows(run, [SLOW_WINDOWS], slow=())
        assert spare.stopped and spare.hosts.released and not spare.hosts.bad and run.events(SpareLeft)

    assert not train(scenario, hosted_lighthouse=True).events(ReplicaReplaced)


@pytest.mark.parametrize("cluster", [False, True])
def test_slow_replica_stays_if_there_are_no_other_hosts(cluster):
    asked = []

    async def refuse(name):
        asked.append(name)
        raise LaunchError("there is no further host")

    async def scenario(run):
        slow, run.before_hosts = run[2], refuse
        await windows(run, range(3 * SLOW_WINDOWS))
        assert run[2] is slow and not slow.stopped

    assert train(scenario, hosted_lighthouse=cluster).reason is None
    assert asked == ["spare0"] * cluster
