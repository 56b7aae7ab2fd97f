"""Replicas that keep their peers waiting are noticed, and nobody else is."""

from __future__ import annotations

from typing import Any

from monarch_titan.control.events import OuterStep
from monarch_titan.control.slow.stragglers import Stragglers


def outer_step(number: int, replica: int, seconds: float, **changes: Any) -> OuterStep:
    values = {"committed": True, "contributed": True} | changes
    return OuterStep(
        replica=replica, outer_step=number, step=10 * number, participants=3, seconds=0.1, bytes=0,
        training_seconds=seconds, **values,
    )  # fmt: skip


def told(*windows: list[float], **changes: Any) -> list[tuple[int, int]]:
    """(replica, outer step) of each notice about replicas that trained for so many seconds a window."""
    stragglers, found = Stragglers(3.0), []
    for number, seconds in enumerate([*windows, [1.0]], 1):
        for replica, each in enumerate(seconds):
            found += stragglers.take(outer_step(number, replica, each, **changes))
    return [(event.replica, event.outer_step) for event in found]


def test_replica_that_is_slow_twice_in_a_row_is_told_of_once():
    slow = [1.0, 9.0, 1.2]
    assert told(slow, slow, slow, slow) == [(1, 2)]


def test_notice_compares_with_the_median_of_the_peers():
    stragglers = Stragglers(3.0)
    for number in (1, 2, 3):
        found = [stragglers.take(outer_step(number, replica, each)) for replica, each in enumerate([1.0, 9.0, 1.2])]
    ((event,), *_) = found
    assert (event.seconds, event.others) == (9.0, 1.1)


def test_one_slow_window_is_nothing():
    slow, even = [1.0, 9.0, 1.0], [1.0, 1.0, 1.0]
    assert told(slow, even, slow, even, even) == []


def test_replica_that_was_even_is_told_of_again():
    slow, even = [1.0, 9.0, 1.0], [1.0, 1.0, 1.0]
    assert told(slow, slow, even, slow, slow) == [(1, 2), (1, 5)]


def test_a_little_slower_is_not_slow():
    assert told(*[[1.0, 2.9, 1.0]] * 4) == []


def test_replicas_alone_have_nobody_to_wait_for_them():
    assert told([9.0], [9.0], [9.0]) == []


def test_outer_steps_that_did_not_commit_are_not_compared():
    slow = [1.0, 9.0, 1.0]
    assert told(slow, slow, slow, committed=False) == []


def test_replica_that_always_comes_too_late_is_told_of():
    stragglers, found = Stragglers(3.0), []
    for number in (1, 2, 3):
        for replica, seconds in enumerate([1.0, 70.0, 1.0]):
            found += stragglers.take(outer_step(number, replica, seconds, contributed=replica != 1))
    assert [event.replica for event in found] == [1]


def test_partly_trained_window_is_no_baseline():
    stragglers = Stragglers(3.0)
    for number in (1, 2, 3):
        for replica, share in enumerate([1.0, 0.1]):
            assert stragglers.take(outer_step(number, replica, share, weight=share)) == []


def test_replica_that_has_just_started_is_no_measure_of_others():
    stragglers, found = Stragglers(3.0), []
    for number in (1, 2, 3):
        for replica, seconds in enumerate([1.0, 0.0]):
            found += stragglers.take(outer_step(number, replica, seconds, contributed=replica != 1))
    assert found == []
