"""A run that is cancelled or fails leaves nothing; ``follow()`` sees to that."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tests.support.controller import Run, differ, fail, nothing, policy, settle, train


def cancel_after(scenario: Callable[[Run], Awaitable[None]], **options: Any) -> None:
    """Cancel the run after a scenario, as Ctrl-C does."""

    async def then_cancel(run: Run) -> None:
        await scenario(run)
        run.task.cancel()

    with pytest.raises(asyncio.CancelledError):
        train(then_cancel, **options)


def test_cancelled_run_stops_everything():
    cancel_after(nothing)


@pytest.mark.parametrize("turns", range(12))
def test_run_cancelled_at_any_moment_of_its_start_stops_everything(turns):
    def setup(run):
        async def cancel():
            for _ in range(turns):
                await asyncio.sleep(0)
            run.task.cancel()

        run.before_launch = run.before_lighthouse = take_a_turn
        run.cancelling = asyncio.create_task(cancel())

    async def take_a_turn(_):
        await asyncio.sleep(0)

    with pytest.raises(asyncio.CancelledError):
        train(nothing, setup=setup)


def test_run_cancelled_amid_launches_stops_those_that_are_up():
    async def only_first(launch):
        if launch.replica > 0:
            await asyncio.Event().wait()

    def setup(run):
        run.before_launch = only_first

    cancel_after(nothing, setup=setup)


def test_run_cancelled_while_a_replica_is_being_stopped_stops_it_wholly():
    async def scenario(run):
        run[1].may_stop.clear()
        await fail(run, 1)
        asyncio.get_running_loop().call_later(0.005, run[1].may_stop.set)

    cancel_after(scenario)


def test_run_cancelled_while_a_dead_lighthouse_is_being_stopped_stops_it_wholly():
    async def scenario(run):
        run.lighthouses[0].may_stop.clear()
        run.lighthouses[0].died.set_result("frozen")
        await settle()
        asyncio.get_running_loop().call_later(0.005, run.lighthouses[0].may_stop.set)

    cancel_after(scenario)


def test_run_cancelled_again_while_it_stops_still_stops_everything():
    async def scenario(run):
        for each in [*run.replicas, *run.lighthouses]:
            each.may_stop.clear()
        run.task.cancel()
        await settle()
        assert not run.task.done()
        for each in [*run.replicas, *run.lighthouses]:
            asyncio.get_running_loop().call_later(0.005, each.may_stop.set)

    cancel_after(scenario)


def test_run_cancelled_before_a_relaunch_stops_everything():
    cancel_after(lambda run: fail(run, 1, times=2), policy=policy(backoff_seconds=60))


def test_run_cancelled_while_the_lighthouse_restarts_stops_everything():
    async def never(_):
        await asyncio.Event().wait()

    async def scenario(run):
        run.before_lighthouse = never
        run.lighthouses[0].died.set_result("")
        await settle()

    cancel_after(scenario)


def test_run_cancelled_while_replicas_attend_stops_everything():
    async def scenario(run):
        run[0].quorum.clear()
        run[0].finish()
        run[1].ask()
        await settle()

    cancel_after(scenario)


def test_failed_run_stops_a_replica_that_is_just_being_launched():
    async def scenario(run):
        async def never(_):
            await asyncio.Event().wait()

        run.before_launch = never
        await fail(run, 1)
        differ(run, 1, {0: 7, 2: 8})

    assert train(scenario).reason.startswith("replicas 0 and 2 differ")


def test_first_reason_to_fail_is_the_one_told():
    async def scenario(run):
        differ(run, 1, {0: 7, 1: 8, 2: 9})
        differ(run, 2, {0: 7, 1: 8, 2: 9})

    assert train(scenario).reason == "replicas 0 and 2 differ after outer step 1, on rank 0"


def test_error_in_the_log_fails_the_run_rather_than_stopping_one_supervision():
    async def scenario(run):
        def full(_):
            raise OSError("disk full")

        run.controller._log = full
        run[1].fail()

    with pytest.raises(OSError, match="disk full"):
        train(scenario)
