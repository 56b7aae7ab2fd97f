"""What each order of signals does in each phase of a run."""

import asyncio
import contextlib
import faulthandler
import itertools
import signal
from signal import SIGHUP, SIGINT, SIGTERM, SIGUSR1

import pytest

from monarch_titan.control import signals
from monarch_titan.control.signals import Interrupted, interruptible, terminable, uninterrupted

pytestmark = pytest.mark.usefixtures("default_signals")

EACH = pytest.mark.parametrize("number", [SIGTERM, SIGHUP, SIGUSR1])


@pytest.fixture(autouse=True)
def no_echo(monkeypatch):
    monkeypatch.setattr(signals, "SIGTERM_ECHO_SECONDS", 0)


def phase(*numbers, can_save=True):
    """Send signals during the training or the upload. Return the requests to save, and whether it came to its end."""
    requests = []
    ended = False

    async def work():
        nonlocal ended
        for number in numbers:
            signal.raise_signal(number)
            await asyncio.sleep(0.001)
        ended = True

    with pytest.raises(Interrupted, match=numbers[0].name) if numbers else contextlib.nullcontext():
        asyncio.run(interruptible(work(), lambda number: requests.append(number) or can_save))
    return requests, ended


@EACH
def test_signal_stops_a_start_at_once_and_notices_leave_its_cleanup_alone(number):
    with terminable():
        with pytest.raises(Interrupted, match=number.name):
            signal.raise_signal(number)
        signal.raise_signal(SIGHUP)
        signal.raise_signal(SIGUSR1)
    assert signal.getsignal(number) == signal.SIG_DFL


@EACH
def test_signal_stops_a_run_that_cannot_save_at_once(number):
    assert phase(number, can_save=False) == ([number], False)


def test_only_the_second_of_ctrl_c_and_sigterm_stops_the_save():
    for numbers in itertools.product([SIGINT, SIGTERM, SIGHUP, SIGUSR1], repeat=3):
        saves = numbers.count(SIGINT) + numbers.count(SIGTERM) < 2
        assert phase(*numbers) == ([numbers[0]], saves), numbers


def test_sigterm_that_a_wrapper_forwards_is_no_second_signal(monkeypatch):
    monkeypatch.setattr(signals, "SIGTERM_ECHO_SECONDS", 60)
    assert phase(SIGTERM, SIGTERM) == ([SIGTERM], True)


@pytest.mark.parametrize(
    ("in_training", "in_upload", "uploads"),
    [
        ([], [SIGTERM, SIGHUP], True),
        ([SIGUSR1], [SIGTERM], True),
        ([SIGINT], [SIGHUP, SIGHUP, SIGUSR1], True),
        ([SIGTERM], [SIGTERM], False),
        ([], [SIGHUP, SIGINT], False),
    ],
)
def test_count_continues_in_the_last_upload(in_training, in_upload, uploads):
    with terminable():
        phase(*in_training)
        assert phase(*in_upload)[1] == uploads


def test_only_a_second_sigterm_stops_the_release_of_the_hosts():
    with terminable():
        phase()
        for number in (SIGHUP, SIGTERM, SIGUSR1):
            signal.raise_signal(number)
        with pytest.raises(Interrupted):
            signal.raise_signal(SIGTERM)


@EACH
def test_signal_waits_for_the_end_of_an_uninterrupted_block(number):
    ended = False
    with pytest.raises(Interrupted, match=number.name), terminable(), uninterrupted():
        signal.raise_signal(number)
        ended = True
    assert ended


@pytest.mark.parametrize("is_command", [False, True])
def test_closed_terminal_does_not_stop_a_run_under_nohup(is_command):
    signal.signal(SIGHUP, signal.SIG_IGN)
    with terminable(is_command=is_command):
        assert signal.getsignal(SIGHUP) == signal.SIG_IGN


def test_program_keeps_its_handler_of_sigusr1_but_a_commands_module_does_not():
    calls = []
    signal.signal(SIGUSR1, lambda number, _: calls.append(number))
    with terminable():
        phase(SIGHUP, SIGUSR1)
    with terminable(is_command=True):
        assert phase(SIGUSR1) == ([SIGUSR1], True)
    signal.raise_signal(SIGUSR1)
    assert calls == [SIGUSR1]


def test_program_keeps_its_dump_of_stacks(tmp_path):
    with (tmp_path / "stacks").open("w") as file:
        faulthandler.register(SIGUSR1, file)
        try:
            with terminable():
                phase(SIGHUP, SIGUSR1)
        finally:
            faulthandler.unregister(SIGUSR1)
    assert "in work" in (tmp_path / "stacks").read_text()


@EACH
def test_program_hears_of_a_signal_after_training_once_the_run_has_ended(number):
    ended = False
    with pytest.raises(Interrupted, match=number.name), terminable():
        phase()
        signal.raise_signal(number)
        ended = True
    assert ended
