"""Hosts are asked for before a replica is launched, kept for its respawns, and given back."""

from __future__ import annotations

import asyncio

import pytest

from monarch_titan.control.contracts import LaunchError
from monarch_titan.control.events import BatchesCleared, OutlierFound, ReplicaFailed, ReplicaLeft, ReplicaLost, Step
from monarch_titan.controller import replica_launcher
from monarch_titan.options.sections import Monarch
from tests.support.controller import REALLOCATE, RESPAWN, Run, fail, policy, settle, train


def used(run: Run, replica: int) -> list[int]:
    """The allocations that a replica's attempts ran on, by their order."""
    return [run.hosts.index(each.hosts) for each in run.replicas if each.launch.replica == replica]


@pytest.fixture
def queue(monkeypatch):
    """Hosts of replica 2 that come when the test says so; all others come at once."""
    monkeypatch.setattr(replica_launcher, "QUEUE_SECONDS", 0.0)
    come = asyncio.Event()

    async def wait(name):
        if name == "replica2":
            await come.wait()

    return come, lambda run: setattr(run, "before_hosts", wait)


def test_respawn_stays_on_its_hosts_and_reallocation_asks_for_others():
    run = train(lambda run: fail(run, 1, times=3), policy=policy(respawns=2))
    assert run.actions(1)[1:] == [RESPAWN, REALLOCATE, RESPAWN]
    assert used(run, 1) == [1, 1, 3, 3]
    assert [hosts.released for hosts in run.hosts] == [False, True, False, False]
    assert run.hosts[1].bad


@pytest.mark.parametrize(("outliers", "excluded"), [("1 1", True), ("1", False), ("1 2", False), ("1 12", False)])
def test_hosts_are_excluded_for_two_outliers_on_sound_batches(outliers, excluded):
    """Each word has the replicas that are outliers on a shard in turn, before another one trains it."""

    async def scenario(run):
        for word in outliers.split():
            for replica in map(int, word):
                figures = {"values": {"loss": 9.0}, "limits": {"loss": 5.0}, "in_all": False}
                run.controller.receive(OutlierFound(replica=replica, step=5, shard=1, action="left out", **figures))
            run.controller.receive(BatchesCleared(replica=0, shard=1))
        await settle()

    run = train(scenario)
    assert used(run, 1) == ([1, 3] if excluded else [1])
    assert [bool(hosts.bad) for hosts in run.hosts[:3]] == [False, excluded, False]


def test_hosts_that_are_lost_are_the_cause_and_others_are_asked_for():
    async def scenario(run):
        run.hosts[1].gone.set_result("host n3: connection lost")
        await settle()

    run = train(scenario)
    assert [event.cause for event in run.events(ReplicaFailed)] == ["host n3: connection lost"]
    assert used(run, 1) == [1, 3] and run.hosts[1].released and not run.hosts[1].bad


def test_replica_whose_hosts_come_late_heals_from_those_who_have_trained(queue):
    come, setup = queue

    async def scenario(run):
        await asyncio.sleep(0.01)
        run[0].commit(1)
        come.set()
        await asyncio.sleep(0.01)
        assert run[2].launch.sources.heals and not run[0].launch.sources.heals

    assert train(scenario, setup=setup).reason is None


def test_replica_whose_hosts_come_before_anybody_has_trained_begins_like_the_others(queue):
    come, setup = queue

    async def scenario(run):
        await asyncio.sleep(0.01)
        come.set()
        await asyncio.sleep(0.01)
        assert not run[2].launch.sources.heals

    assert train(scenario, setup=setup).reason is None


def test_replica_that_is_queued_is_no_peer_to_heal_from_and_nobody_waits_for_it(queue):
    _, setup = queue

    async def scenario(run):
        await asyncio.sleep(0.01)

    run = train(scenario, setup=setup)
    assert run.reason is None and {replica.launch.replica for replica in run.replicas} == {0, 1}


def test_run_fails_if_a_queued_replica_misses_its_on_end(queue):
    run = train(lambda _: asyncio.sleep(0.01), setup=queue[1], end_callbacks=["my.Upload"])
    assert "on_end has not finished in replica 2" in run.reason


def test_run_that_fails_while_a_replica_is_queued_leaves_nothing(queue):
    _, setup = queue

    async def scenario(run):
        await asyncio.sleep(0.01)
        run[0].commit(1)
        await fail(run, 0)
        await fail(run, 1)

    assert "left to heal from" in train(scenario, setup=setup).reason


def test_spare_keeps_its_hosts_and_the_dead_replica_returns_its_own():
    async def scenario(run):
        await fail(run, 1)
        run[1].form(has_state=True)
        await settle()
        assert [run.hosts.index(spare.hosts) for spare in run.spares] == [3, 4]

    run = train(scenario, spares=1)
    assert used(run, 1) == [1, 3] and run.hosts[1].released


def test_replica_that_is_not_wanted_any_more_gives_its_hosts_back():
    async def scenario(run):
        run.controller.scale(2, "a test")
        for replica in range(3):
            run[replica].commit(1)
        await settle()
        assert [hosts.released for hosts in run.hosts] == [False, False, True]

    assert train(scenario).reason is None


def test_replica_moves_after_an_outer_step_when_the_time_of_its_hosts_is_nearly_up():
    async def scenario(run):
        for replica in range(3):
            run[replica].commit(1)
        run.hosts[1].old.set()
        await settle()
        assert not run.hosts[1].released
        for replica in range(3):
            run[replica].commit(2)
        await settle()
        assert run.hosts[1].released and run[1].launch.attempt == 1 and run[1].launch.sources.heals

    run = train(scenario)
    assert run.reason is None and used(run, 1) == [1, 3]
    assert [(event.replica, event.moves) for event in run.events(ReplicaLeft)] == [(1, True)]
    assert not run.events(ReplicaFailed)


def test_replicas_whose_time_is_up_at_once_move_one_after_the_other():
    async def scenario(run):
        for hosts in run.hosts:
            hosts.old.set()
        await settle()
        for outer_step in range(1, 5):
            for replica in range(3):
                run[replica].commit(outer_step)
            await settle()
            assert len(run.events(ReplicaLeft)) == min(outer_step, 3)

    run = train(scenario)
    assert run.reason is None
    assert sorted(event.replica for event in run.events(ReplicaLeft)) == [0, 1, 2]


def test_replica_that_can_never_have_hosts_is_given_up_at_once():
    def refuse(run):
        async def none(name):
            if name == "replica2":
                raise LaunchError("SLURM will never start job 7: PartitionConfig")

        run.before_hosts = none

    async def scenario(run):
        await settle()

    run = train(scenario, setup=refuse)
    assert run.reason is None
    assert [event.cause for event in run.events(ReplicaLost)] == ["SLURM will never start job 7: PartitionConfig"]
    assert run.actions(2) == []


def test_replicas_that_get_no_hosts_at_first_begin_like_any_others():
    refused = []

    def refuse(run):
        async def not_yet(name):
            if name not in refused:
                refused.append(name)
                raise RuntimeError("sbatch: Socket timed out")

        run.before_hosts = not_yet

    async def scenario(run):
        await settle()
        assert [replica.launch.sources.heals for replica in run.replicas] == [False] * 3

    run = train(scenario, setup=refuse)
    assert run.reason is None and len(run.events(ReplicaFailed)) == 3


def test_replica_whose_hosts_go_with_its_process_asks_for_others_at_once():
    async def scenario(run):
        run.hosts[1].gone.set_result("host n3: connection lost")
        await fail(run, 1)
        await settle()

    run = train(scenario)
    assert len(run.events(ReplicaFailed)) == 1 and used(run, 1) == [1, 3]


def test_hosts_that_go_while_processes_start_are_not_waited_for():
    async def scenario(run):
        starts = asyncio.Event()
        run.before_launch = lambda launch: starts.wait() if launch.attempt == 1 else asyncio.sleep(0)
        await fail(run, 1)
        await settle()
        run.hosts[1].gone.set_result("host n3: connection lost")
        await settle()

    run = train(scenario)
    assert [event.cause for event in run.events(ReplicaFailed)][1:] == ["host n3: connection lost"]
    assert used(run, 1) == [1, 3] and run.hosts[1].released


def test_all_replicas_save_if_one_has_not_moved_shortly_before_its_time_limit():
    async def scenario(run):
        run.hosts[0].old.set()
        await settle()
        assert not any(replica.saves for replica in run.replicas)
        run.hosts[1].seconds_left = 0.0
        run.hosts[1].old.set()
        await settle()
        assert all(replica.saves and not replica.ends for replica in run.replicas)

    assert train(scenario).reason is None


@pytest.mark.parametrize("cause", ["stop", "time limit"])
@pytest.mark.parametrize(("min_replicas", "quorum"), [(None, 1), (2, 2)])
def test_urgent_checkpoint_does_not_wait_for_a_queued_majority(monkeypatch, cause, min_replicas, quorum):
    monkeypatch.setattr("monarch_titan.controller.replica_launcher.QUEUE_SECONDS", 0)

    def queue_replica_1(run):
        run.before_hosts = lambda name: asyncio.Future() if name == "replica1" else asyncio.sleep(0)

    async def scenario(run):
        run.controller.receive(Step(replica=0, step=1, loss=1.0, tokens=1, seconds=1.0))
        await settle()
        assert run.lighthouses[-1].replicas_needed == 2
        if cause == "stop":
            assert run.controller.end("SIGTERM")
        else:
            run.hosts[0].seconds_left = 0.0
            run.hosts[0].old.set()
        await settle()
        assert run.lighthouses[-1].replicas_needed == quorum

    needed = Monarch(min_replicas=min_replicas).replicas_needed
    assert train(scenario, setup=queue_replica_1, num_replicas=2, replicas_needed=needed).reason is None
