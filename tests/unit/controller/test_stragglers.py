"""Only replicas that keep their peers waiting are reported, with the cause."""

import asyncio

import pytest

from monarch_titan.control.events import ReplicaSlow
from monarch_titan.control.trainer_reports import WindowTimed
from tests.support.controller import policy, settle, train

RANKS = 2
EVEN, SLOW = [1.0, 1.0, 1.0], [1.0, 9.0, 1.2]


def arrive(run, replica, outer_step, seconds, ranks=range(RANKS), **fields):
    for rank in ranks:
        run[replica].report(WindowTimed, rank, outer_step=outer_step, training_seconds=seconds, **fields)


def notices(scenario, **options):
    return train(scenario, ranks=RANKS, policy=policy(**options)).events(ReplicaSlow)


def told(*windows, **options):
    """The notices about replicas that trained for so many seconds in each window, and arrived in that order."""

    async def scenario(run):
        for number, seconds in enumerate(windows):
            for replica in sorted(range(3), key=seconds.__getitem__):
                arrive(run, replica, number, seconds[replica])
        await settle()

    return [(each.replica, each.outer_step, each.seconds, each.others) for each in notices(scenario, **options)]


@pytest.mark.parametrize("factor", [None, 0], ids=["with limits", "without"])
def test_replica_that_is_slow_twice_in_a_row_is_named_once(factor):
    assert told(SLOW, SLOW, SLOW, SLOW, max_window_factor=factor) == [(1, 2, 9.0, 1.2)]


def test_time_of_a_replica_is_that_of_its_fastest_rank():
    async def scenario(run):
        for number in range(4):
            for replica in (0, 2):
                arrive(run, replica, number, 1.0)
            arrive(run, 1, number, 9.0, ranks=[0])
            arrive(run, 1, number, 12.0, ranks=[1])
        await settle()

    assert [(each.replica, each.seconds) for each in notices(scenario)] == [(1, 9.0)]


def test_one_slow_window_is_nothing():
    assert told(SLOW, EVEN, SLOW, EVEN, EVEN) == []


def test_replica_that_was_even_is_named_again():
    assert [each[:2] for each in told(SLOW, SLOW, EVEN, SLOW, SLOW)] == [(1, 2), (1, 5)]


@pytest.mark.parametrize(("factor", "count"), [(3.0, 0), (2.8, 1)])
def test_factor_decides(factor, count):
    assert len(told(*[[1.0, 2.9, 1.0]] * 4, straggler_factor=factor)) == count


def test_replica_that_always_comes_after_its_peers_have_left_is_named():
    async def scenario(run):
        for number in range(9):
            arrive(run, 0, number, 1.0)
            arrive(run, 2, number, 1.0)
            if number % 3 == 2:
                arrive(run, 1, number - 2, 70.0)

    assert [each.replica for each in notices(scenario)] == [1]


def test_windows_that_are_repeated_after_a_restart_are_judged_anew():
    async def scenario(run):
        for seconds in (1.0, 9.0):  # all are slower the second time
            for number in range(3):
                for replica in range(3):
                    arrive(run, replica, number, seconds)

    assert notices(scenario) == []


@pytest.mark.parametrize(("account", "cause"), [("user_seconds", "user code"), ("saving_seconds", "saving")])
def test_pause_of_one_rank_is_named_and_never_counts_as_slow_training(account, cause):
    async def scenario(run):
        for number in range(8):
            arrive(run, 0, number, 2.0, **{account: 0.5})
            arrive(run, 2, number, 2.0)
            arrive(run, 1, number, 32.0, ranks=range(RANKS - 1))  # they wait for the last in a collective
            arrive(run, 1, number, 2.0, ranks=[RANKS - 1], **{account: 30.0})
        await asyncio.sleep(0.05)
        assert run[1].limits == [] and not run.spares

    (notice,) = train(scenario, ranks=RANKS, hosted_lighthouse=True).events(ReplicaSlow)
    assert (notice.replica, notice.cause, notice.seconds, notice.others) == (1, cause, 30.0, 0.5)


def test_replica_whose_windows_cannot_be_cut_is_named_but_neither_limited_nor_replaced():
    async def scenario(run):
        for number in range(8):
            for replica, seconds in ((0, 1.0), (2, 1.0), (1, 9.0)):
                arrive(run, replica, number, seconds, may_cut=False)
        await settle()
        assert run[1].limits == [] and not run.spares

    assert len(train(scenario, ranks=RANKS, hosted_lighthouse=True).events(ReplicaSlow)) == 1
