"""What a user reads while a run goes on: plain lines in a log, a live table on a terminal."""

import io
import math
import os
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

import pytest
from rich.console import Console

from monarch_titan.control.events import (
    Event,
    ReplicaFailed,
    ReplicaStarted,
    RunFinished,
    RunStarted,
    Step,
)
from monarch_titan.monitor.terminal import TerminalView, frame, terminal
from tests.support.faulty_run import START, run_with_a_fault, until


def plain_lines(events: Iterator[Event]) -> list[str]:
    out = io.StringIO()
    with TerminalView(Console(file=out, width=80)) as view:
        for event in events:
            view(event)
    return out.getvalue().splitlines()


def live_lines(events: Iterable[Event], height: int = 24) -> list[str]:
    """The live view after these events on a terminal of 80 columns, as text."""
    view = TerminalView(Console(file=io.StringIO()))
    for event in events:
        view(event)
    console = Console(file=io.StringIO(), width=80, force_terminal=True, color_system=None)
    console.print(frame(view.summary, now=event.time, height=height), end="")
    return [line.rstrip() for line in console.file.getvalue().splitlines()]


def test_plain_lines_tell_the_run():
    assert plain_lines(run_with_a_fault()) == [
        "[Jan 01 00:16:40] 3 replicas x 2 ranks, diloco every 20 steps, cpu, 40 steps, files in outputs/demo",
        "[Jan 01 00:16:41] replica 0 started",
        "[Jan 01 00:16:41] replica 1 started",
        "[Jan 01 00:16:41] replica 2 started",
        "[Jan 01 00:16:42] replica 0 step 1/40, loss 8.9000, 2,000 tokens/s",
        "[Jan 01 00:16:52] replica 0 step 20/40, loss 7.0000, 2,000 tokens/s, outer step 1 with 3 replicas in 0.12 s",
        "[Jan 01 00:16:52] replica 1 step 20/40, loss 7.0000, 2,000 tokens/s, outer step 1 with 3 replicas in 0.12 s",
        "[Jan 01 00:16:52] replica 2 step 20/40, loss 7.0000, 2,000 tokens/s, outer step 1 with 3 replicas in 0.12 s",
        "[Jan 01 00:16:57] fault injected: SIGKILL to replica 1 rank 1 (pid 42) at step 30",
        "[Jan 01 00:16:57] replica 1 rank 1 failed at step 30: killed by SIGKILL; respawning, "
        "log: replica_1/rank_1.log",
        "[Jan 01 00:16:59] replica 1 started again, attempt 2",
        "[Jan 01 00:17:02] replica 0 step 40/40, loss 5.0000, 2,000 tokens/s, outer step 2 with 3 replicas in 0.12 s",
        "[Jan 01 00:17:02] replica 1 healed from its peers at step 40, back 5.9 s after the fault",
        "[Jan 01 00:17:02] replica 1 step 40/40, loss 6.0000 at step 30, outer step 2 with 3 replicas in 0.12 s",
        "[Jan 01 00:17:02] replica 2 step 40/40, loss 5.0000, 2,000 tokens/s, outer step 2 with 3 replicas in 0.12 s",
        "[Jan 01 00:17:03] replica 0 finished at step 40, waiting for its peers",
        "[Jan 01 00:17:03] replica 1 finished at step 40, waiting for its peers",
        "[Jan 01 00:17:03] replica 2 finished at step 40, waiting for its peers",
        "[Jan 01 00:17:04] run succeeded after 24.0 s",
    ]


def test_plain_mode_can_be_asked_for_on_a_terminal_and_writes_no_escape_codes():
    out = io.StringIO()
    with TerminalView(Console(file=out, force_terminal=True, width=80), plain=True) as view:
        for event in run_with_a_fault():
            view(event)
    assert "\x1b" not in out.getvalue()
    assert "run succeeded" in out.getvalue()


def test_plain_lines_are_flushed_at_once():
    class File(io.StringIO):
        flushed = 0

        def flush(self) -> None:
            self.flushed += 1

    out = File()
    with TerminalView(Console(file=out)) as view:
        for event in run_with_a_fault():
            view(event)
            assert out.flushed == out.getvalue().count("\n")


def test_the_live_view_shows_what_trains_and_where_each_replica_stands():
    lines = live_lines(until(lambda event: isinstance(event, Step) and event.step == 31, run_with_a_fault()))
    assert lines[0] == "3 replicas x 2 ranks, diloco every 20 steps, cpu, outputs/demo"
    assert lines[1].split() == ["replica", "state", "step", "loss", "tokens/s", "outer", "steps", "attempts"]
    assert lines[2].split() == ["0", "training", "31", "5.9000", "2,000", "1", "1"]
    assert lines[3].split() == ["1", "healing", "30", "6.0000", "-", "1", "2"]
    assert lines[5].split() == ["all", "30", "6.0000", "4,000", "1"], "replica 2 has not reported step 31 yet"
    assert lines[6].startswith("Rank hours: ")
    assert lines[7].startswith("step 31/40 ")
    assert lines[7].endswith("0:00:17  0:00:04 left  last quorum 3 of 3")


@pytest.mark.parametrize("replicas", [2, 40])
@pytest.mark.parametrize("kind", [RunStarted, ReplicaStarted, ReplicaFailed, RunFinished])
def test_the_live_view_fits_a_terminal_of_80_columns_and_24_lines(replicas, kind):
    lines = live_lines(until(lambda event: isinstance(event, kind), run_with_a_fault(replicas)))
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80
    assert lines[-2].startswith("step ")


def test_a_loss_that_is_no_number_is_shown():
    nan = Step(time=START + 30, replica=0, step=41, loss=math.nan, tokens=1, seconds=1)
    assert live_lines([*run_with_a_fault(), nan])[2].split()[3] == "nan"


def test_on_a_terminal_the_notes_stay_and_the_live_view_goes():
    out = io.StringIO()
    console = Console(file=out, force_terminal=True, width=80, height=24, color_system=None)
    with TerminalView(console, clock=lambda: START + 20) as view:
        for event in run_with_a_fault():
            view(event)
    text = re.sub(r"(\r|\x1b\[[0-9?;]*[A-Za-z])+", "\n", out.getvalue())
    words = " ".join(text.split())
    assert words.count("killed by SIGKILL; respawning") == words.count("back 5.9 s after the") == 1
    assert max(map(len, text.splitlines())) <= 80
    # Hidden during the run, shown again after it; the last thing done is to clear the frame's lines.
    assert out.getvalue().count("\x1b[?25l") == out.getvalue().count("\x1b[?25h") == 1
    assert out.getvalue().endswith("\x1b[1A\x1b[2K")


def test_the_terminal_is_given_back_when_the_run_raises():
    out = io.StringIO()
    with pytest.raises(KeyboardInterrupt), TerminalView(Console(file=out, force_terminal=True)):
        raise KeyboardInterrupt
    assert "\x1b[?25h" in out.getvalue()


def test_a_run_goes_on_where_nothing_can_be_written_any_more():
    """On a full disk, and into a pipe that nobody reads."""
    reader, pipe = os.pipe()
    os.close(reader)
    for descriptor in (os.open("/dev/full", os.O_WRONLY), pipe):
        with terminal(descriptor) as output, TerminalView(Console(file=output)) as view:
            for event in run_with_a_fault():
                view(event)


def test_long_window_prints_a_step_after_a_silence():
    events = list(run_with_a_fault())
    lines = plain_lines(replace(event, time=10 * event.time) for event in events)
    assert [line.split()[6] for line in lines[4:7]] == ["1/40,", "8/40,", "15/40,"]
