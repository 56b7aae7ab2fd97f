"""What a user reads while a run goes on: plain lines in a log, a live table on a terminal."""

import dataclasses
import io
import math
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace

import pytest
from rich.console import Console

from monarch_titan.control.events import (
    Event,
    HostsLent,
    ReplicaFailed,
    ReplicaStarted,
    RunFinished,
    RunStarted,
    SpareReady,
    Step,
    Validation,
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


def begun(**options) -> list[Event]:
    """A run with these fields of its first event, until its first replica has started."""
    first, second, *_ = run_with_a_fault()
    return [dataclasses.replace(first, **options), second]


def test_first_step_is_announced_with_its_size():
    """At 16,384 tokens, a CPU needs a minute for it."""
    large = plain_lines(iter(begun(rank_tokens=16_384, num_replicas=2, ranks_per_replica=2)))
    assert large[1].endswith("replica 0 started")
    assert large[2].endswith(
        "training started, 65,536 tokens per step of all replicas, 16,384 per rank; on a CPU, a smaller "
        "training.local_batch_size or training.seq_len makes it faster"
    )
    for options in ({"rank_tokens": 256}, {"rank_tokens": 16_384, "device": "cuda"}):
        assert plain_lines(iter(begun(**options)))[-1].endswith(f"{options['rank_tokens']:,} per rank")
    assert len(plain_lines(iter(begun()))) == 2, "older files do not say it"


def test_notes_on_options_follow_the_first_line():
    note = "checkpoint.enable = false: nothing is saved, and an interrupted run restarts from step 0"
    assert plain_lines(iter(begun(notes=[note])))[1] == f"[Jan 01 00:16:40] {note}"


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


def test_plain_mode_without_outer_steps_writes_a_line_every_sync_steps_steps():
    lines = [line for line in plain_lines(run_with_a_fault(method="none")) if "replica 2 step" in line]
    assert [re.search(r"step (\d+)/", line)[1] for line in lines] == ["1", "20", "40"]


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


def test_of_many_replicas_the_live_view_shows_those_in_trouble():
    events = until(lambda event: isinstance(event, ReplicaFailed), run_with_a_fault(replicas=40))
    lines = live_lines(events, height=12)
    assert lines[2].split()[:2] == ["1", "respawning"]
    assert "and 36 more training" in lines


def test_a_loss_that_is_no_number_is_shown():
    nan = Step(time=START + 30, replica=0, step=41, loss=math.nan, tokens=1, seconds=1)
    assert live_lines([*run_with_a_fault(), nan])[2].split()[3] == "nan"


def test_validation_is_shown():
    validations = [Validation(time=START + 30, replica=replica, step=40, loss=2.0 + replica) for replica in range(2)]
    events = [*run_with_a_fault(replicas=2), *validations]
    assert "validation loss 2.5000 at step 40" in live_lines(events)
    assert plain_lines(iter(events))[-1].endswith("replica 1 step 40, validation loss 3.0000")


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


def test_what_else_the_process_prints_stays_out_of_the_live_view(capsys):
    out = io.StringIO()
    with TerminalView(Console(file=out, force_terminal=True)):
        print("chatter of a library")
    assert "chatter" not in out.getvalue()
    assert capsys.readouterr().out == "chatter of a library\n"


def test_spares_are_shown():
    def with_spare():
        for event in run_with_a_fault():
            if isinstance(event, RunStarted):
                yield dataclasses.replace(event, spares=1)
            elif isinstance(event, ReplicaStarted) and event.attempt:
                yield dataclasses.replace(event, spare=0)
            else:
                yield event
            if isinstance(event, ReplicaStarted) and event.replica == 2:
                yield SpareReady(time=START + 1.5, spare=0)

    plain = plain_lines(with_spare())
    assert plain[0].startswith("[Jan 01 00:16:40] 3 replicas x 2 ranks, 1 spare, diloco every 20 steps, cpu")
    assert "[Jan 01 00:16:41] spare 0 is ready" in plain
    assert "[Jan 01 00:16:59] spare 0 replaces replica 1" in plain
    live = live_lines(until(lambda event: isinstance(event, Step) and event.step == 5, with_spare()))
    assert any(line.split() == ["spare", "0", "ready"] for line in live)


def test_a_character_that_the_terminal_does_not_know_is_written_as_its_number(tmp_path):
    path = tmp_path / "terminal"
    with path.open("wb") as file, terminal(file.fileno()) as output:
        output.write("\udcff")
    assert path.read_text() == "\\udcff"


def test_a_terminal_has_the_encoding_that_python_uses_for_it():
    code = "from monarch_titan.monitor.terminal import terminal; terminal().write('L\\u00e4ufe')"
    for locale, written in ({"LC_ALL": "C"}, "L\u00e4ufe".encode()), ({"PYTHONIOENCODING": "latin-1"}, b"L\xe4ufe"):
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONUTF8"} | locale
        done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, check=True)
        assert done.stdout == written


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


def test_allocated_hosts_are_shown_with_their_gpus():
    started = next(iter(run_with_a_fault()))
    lent = HostsLent(job="replica2", number="7", hosts=["a", "b"], devices=["8 x H200"] * 2, time=started.time)
    assert plain_lines([started, lent, replace(lent, hosts=["a"], devices=[""])])[1:] == [
        "[Jan 01 00:16:40] replica 2 runs on 2 hosts (job 7): 8 x H200",
        "[Jan 01 00:16:40] replica 2 runs on a (job 7): no GPU reported",
    ]
