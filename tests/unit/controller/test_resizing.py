"""When the replicas change their size, against the real controller and launcher in virtual time."""

import pytest

from monarch_titan.control.data_positions import KEPT, DataLedger
from monarch_titan.controller.resizing import smaller_sizes
from tests.simulators.month.case import HOUR, Case
from tests.simulators.month.faults import Fault
from tests.simulators.month.resized import Resized


def sizes(replicas, *faults, speed=1.0, scheduler="pods", surplus=0):
    """Return the hour and the size of each later start. A fault has its machine, its first hour and its last."""
    case = Case(replicas=replicas, hosts=8, surplus=surplus, extra_hosts=surplus, days=2, scheduler=scheduler)
    dead = [Fault(start * HOUR, end * HOUR, machine, "dead") for machine, start, end in faults]
    run = Resized(case, dead, speeds=dict.fromkeys(smaller_sizes(8), speed))
    return [(int(time / HOUR), size) for time, size in run.starts[1:]]


@pytest.mark.parametrize("scheduler", ["pods", "ssh"])
def test_only_replica_shrinks_at_once_and_grows_after_two_healthy_hours(scheduler):
    assert sizes(1, (3, 1, 20), scheduler=scheduler) == [(1, 7), (22, 8)]


def test_extra_host_serves_before_the_replica_shrinks():
    assert sizes(1, (3, 1, 20), (4, 10, 30), scheduler="batch", surplus=1) == [(10, 7), (22, 8)]


def test_run_that_still_trains_waits_two_hours():
    assert sizes(2, (3, 1, 3)) == []
    assert sizes(2, (3, 1, 20)) == [(3, 7), (22, 8)]


def test_host_that_comes_and_goes_is_not_grown_onto():
    assert sizes(2, (3, 1, 10), (3, 11, 15), (3, 16, 20)) == [(3, 7), (22, 8)]


def test_start_that_lacks_its_first_quorum_shrinks_at_once():
    assert sizes(2, (3, -1, 20), scheduler="ssh") == [(0, 7), (22, 8)]


def test_size_follows_further_faults_down_to_three_quarters():
    assert sizes(1, (1, 1, 40), (2, 5, 40), (3, 10, 20)) == [(1, 7), (5, 6), (42, 8)]


def test_size_that_is_too_slow_to_gain_is_not_taken():
    assert sizes(4, (3, 1, 40), speed=0.85) == []
    assert sizes(4, (3, 1, 40), speed=0.9)[0][1] == 7


def test_positions_of_failed_exchanges_push_out_no_committed_one():
    ledger = DataLedger()
    ledger.record(0, 0, 4, "committed", reader=0)
    for batches in range(5, 6 + KEPT):
        ledger.note_sent(0, 0, batches, f"after {batches}", reader=0)
    assert ledger.left_by(0) == {0: {0: {4: "committed", 5 + KEPT: f"after {5 + KEPT}"}}}
