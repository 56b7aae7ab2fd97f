"""A run is seen from another terminal while it goes on."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from monarch_titan.cli.main import main
from monarch_titan.control.events import ReplicaLeft, to_json
from monarch_titan.monitor import logs
from monarch_titan.monitor.summary import RunSummary
from tests.support.faulty_run import START, run_with_a_fault


@pytest.fixture
def console():
    return Console(file=io.StringIO(), width=200)


def test_what_was_is_told_in_short_and_what_comes_as_it_comes(tmp_path, console, monkeypatch):
    events = [*run_with_a_fault()]
    past, coming = events[:100], events[100:]
    log = tmp_path / "events.jsonl"
    log.write_text("".join(f"{to_json(event)}\n" for event in past))

    text = "".join(f"{to_json(event)}\n" for event in coming)
    pieces = [text[at : at + 300] for at in range(0, len(text), 300)]  # as one sees a file that is being written

    def write_on(_):
        with log.open("a") as file:
            file.write(pieces.pop(0))

    monkeypatch.setattr(logs.time, "sleep", write_on)
    logs.follow(tmp_path, console, lambda: True)
    said = console.file.getvalue()
    assert said.index("fault injected") < said.index("outer step 2 with 3 replicas") < said.index("succeeded after")


def test_run_whose_controller_was_killed_is_not_waited_for(tmp_path, console):
    (tmp_path / "events.jsonl").write_text("".join(f"{to_json(event)}\n" for event in run_with_a_fault()))
    lives = iter([True, False])
    logs.follow(tmp_path, console, lambda: next(lives))
    assert "Files in" in console.file.getvalue()


@pytest.mark.parametrize("times_alive", [0, 1])
def test_run_that_ends_just_before_it_is_asked_for_has_its_end_in_the_report(tmp_path, console, times_alive):
    lines = [f"{to_json(event)}\n" for event in run_with_a_fault()]
    log = tmp_path / "events.jsonl"
    log.write_text("".join(lines[:-1]))
    answers = iter([True] * times_alive)

    def lives():
        if next(answers, False):
            return True
        log.write_text("".join(lines))
        return False

    logs.follow(tmp_path, console, lives)
    assert "succeeded after" in console.file.getvalue()


def test_folder_without_a_run_is_one_line(tmp_path, capsys):
    assert main(["attach", str(tmp_path)]) == 2
    assert capsys.readouterr().err.endswith("must be the dump_folder of a run.\n")


def test_replica_that_moves_is_told():
    summary = RunSummary()
    for event in [*run_with_a_fault(), ReplicaLeft(time=START + 50, replica=1, attempt=1, moves=True)]:
        summary(event)
    assert "moving to new hosts" in summary.notes[-1].text
