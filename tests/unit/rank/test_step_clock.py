"""The edges of the step and the end, which whole runs rarely reach."""

from types import SimpleNamespace

import pytest

from monarch_titan.rank.global_request import GlobalRequest, Requests
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.rank.step_clock import StepClock


def clock_at(step, schedule_steps=None):
    """Return a clock of a run with 10 steps."""
    counter = SimpleNamespace(step=step, lr_schedulers=SimpleNamespace(step=lambda: None))
    clock = StepClock(counter, SimpleNamespace(steps=10, schedule_steps=schedule_steps))
    clock.start()
    return clock


@pytest.mark.parametrize(("configured", "length"), [(None, 10), (50, 50)])
def test_early_end_keeps_the_length_of_the_schedule(configured, length):
    clock = clock_at(4, configured)
    clock.end_here(interrupted=False)
    assert (clock.last_step, clock.schedule_steps) == (4, length)


def test_commit_skips_no_further_than_the_end_and_a_stop_there_interrupts_nothing():
    clock = clock_at(8)
    clock.commit(steps_behind=5)
    Requests(clock).apply(GlobalRequest(ends=True, saves=True, interrupts=True))
    assert (clock.step, clock.save_step, clock.interrupted) == (10, 10, False)


def test_interruption_outlasts_a_second_end_and_reaches_a_healing_peer():
    clock = clock_at(4)
    clock.commit()
    clock.end_without_commit()
    assert not clock.committed
    clock.end_here(interrupted=False)
    peer = clock_at(0)
    StateTable(peer.parts()).load(StateScope.QUORUM, StateTable(clock.parts()).save(StateScope.QUORUM))
    assert (peer.last_step, peer.interrupted) == (4, True)


def test_request_during_an_exchange_waits_for_the_next_one():
    requests = Requests(clock_at(4))
    sent = requests.submit()
    requests.ask(saves=True)
    requests.apply(sent)
    assert requests.submit() == GlobalRequest(saves=True)


def test_data_that_ends_takes_the_step_back_unless_it_is_the_first():
    clock = clock_at(2)
    with clock.until_data_ends(EOFError):
        raise EOFError
    assert (clock.step, clock.last_step, clock.interrupted) == (1, 1, False)
    with pytest.raises(EOFError), clock_at(1).until_data_ends(EOFError):
        raise EOFError
