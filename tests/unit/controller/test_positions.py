"""Where in the data replicas were that are gone."""

from __future__ import annotations

import asyncio

from tests.support.controller import fail, settle, train


def test_respawn_knows_where_its_dataloaders_were_at_its_last_outer_steps():
    async def scenario(run):
        run[1].commit(1)
        run[1].commit(2, ranks=(1,))
        await fail(run, 1)

    assert train(scenario, ranks=2)[1].launch.positions == {1: {0: {20: "0.1.0"}, 1: {20: "0.1.1", 40: "0.2.1"}}}


def test_respawn_before_the_first_outer_step_begins_anew():
    async def scenario(run):
        run[0].commit(1)
        await fail(run, 1)

    assert train(scenario)[1].launch.positions == {}


def test_commit_reported_while_the_replica_is_being_stopped_counts():
    async def scenario(run):
        dying = run[1]
        dying.may_stop.clear()
        await fail(run, 1)
        dying.commit(1)
        dying.may_stop.set()
        await settle()

    assert train(scenario)[1].launch.positions == {1: {0: {20: "0.1.0"}}}


def test_peers_are_told_where_a_replica_was_that_may_stay_away():
    async def scenario(run):
        run[1].commit(1)
        run[1].commit(2, shard=2)
        await fail(run, 1)
        for peer in (0, 2):
            assert run[peer].positions == {1: {0: {20: "0.1.0"}}, 2: {0: {40: "0.2.0"}}}

    assert train(scenario)[1].launch.positions.keys() == {1, 2}


def test_others_are_told_where_one_is_that_runs_and_is_absent_and_it_where_they_read_on():
    async def scenario(run):
        run[2].commit(1)
        for outer_step in (1, 2):
            run[0].commit(outer_step)
        await settle()
        assert run[1].positions == {}, "it may be about to say that it has taken the last one, too"
        run[0].commit(3)
        await settle()
        assert run[0].positions == run[1].positions == {2: {0: {20: "0.1.0"}}}
        run[1].commit(4, shard=2)
        await settle()
        assert run[2].positions == {2: {0: {20: "0.1.0", 80: "0.4.0"}}}

    train(scenario)


def test_replica_that_is_launched_when_another_goes_is_told_afterwards():
    async def scenario(run):
        run[1].commit(1)
        may_launch = asyncio.Event()
        run.before_launch = lambda _: may_launch.wait()
        await fail(run, 2)
        await fail(run, 1)
        may_launch.set()
        await settle()
        assert run[2].launch.positions == {}
        assert run[2].positions == {1: {0: {20: "0.1.0"}}}

    train(scenario)
