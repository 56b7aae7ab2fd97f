"""Logs of all ranks are read as one."""

from __future__ import annotations

import subprocess
import sys
from datetime import UTC, datetime

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.events import ReplicaStarted, to_json
from monarch_titan.monitor import event_file, logs
from tests.support.faulty_run import START, run_with_a_fault


@pytest.fixture
def run(tmp_path):
    """Two replicas, of which one has failed with a traceback."""
    steps = [event for event in run_with_a_fault() if type(event).__name__ in ("RunStarted", "Step")]
    (tmp_path / "events.jsonl").write_text("".join(f"{to_json(event)}\n" for event in steps))

    def write(replica, rank, *said):
        log = tmp_path / f"replica_{replica}" / f"rank_{rank}.log"
        log.parent.mkdir(exist_ok=True)
        with log.open("a") as file:
            for seconds, text in said:
                stamp = f"{datetime.fromtimestamp(START + seconds, UTC):%Y-%m-%d %H:%M:%S},000Z"
                file.write(f"[titan] {stamp} - root - \x1b[31mINFO\x1b[39m - {text}")

    write(0, 0, (1, "first\n"), (9, "last\n"))
    write(1, 0, (2, "second\nTraceback\n"), (4, "fourth\n"))
    write(1, 1, (3, "third\n"))
    return tmp_path, write


def said(printed):
    """Who and what, without the steps."""
    return [(line.partition(" step ")[0], line.split()[-1]) for line in printed.splitlines()]


def test_lines_are_in_order_with_who_has_printed_them(run, capsys):
    folder, _ = run
    assert main(["logs", str(folder)]) == 0
    printed = capsys.readouterr().out
    first, second, third = (f"replica {name}" for name in ("0 rank 0", "1 rank 0", "1 rank 1"))
    texts = [(first, "first"), (second, "second"), (second, "Traceback"), (third, "third"), (second, "fourth")]
    assert said(printed) == [*texts, (first, "last")]
    assert "\x1b" not in printed


def test_one_rank_alone(run, capsys):
    folder, _ = run
    assert main(["logs", str(folder), "--replica", "1", "--rank", "1"]) == 0
    assert [text for _, text in said(capsys.readouterr().out)] == ["third"]
    assert main(["logs", str(folder), "--replica", "7"]) == 2
    assert capsys.readouterr().err.endswith("has no log replica_7/rank_*.log.\n")


def test_steps_are_those_that_the_replica_had_ended(run):
    folder, _ = run
    found = [int(line.split()[5].rstrip(":")) for line in logs.lines(folder, "replica_0/*.log", lambda: False)]
    assert found[0] <= found[1] and found[1] > 0


def test_steps_stay_exact_in_a_long_event_file(run, monkeypatch):
    folder, _ = run
    exact = [*logs.lines(folder, "replica_*/*.log", lambda: False)]
    monkeypatch.setattr(event_file, "MERGE_BYTES", 0)
    assert [*logs.lines(folder, "replica_*/*.log", lambda: False)] == exact


def test_event_truncated_by_a_full_disk_is_skipped(run):
    folder, _ = run
    intact = [*logs.lines(folder, "replica_*/*.log", lambda: False)]
    path = folder / "events.jsonl"
    path.write_text('{"time": 1.0, "event": "step", "repl\n' + path.read_text())
    assert [*logs.lines(folder, "replica_*/*.log", lambda: False)] == intact


def test_replica_that_was_started_again_has_ended_no_step_yet(run):
    folder, write = run
    again = ReplicaStarted(replica=0, attempt=1, pids={0: 1}, actor_pid=2, time=START + 100)
    with (folder / "events.jsonl").open("a") as file:
        file.write(f"{to_json(again)}\n")
    write(0, 0, (101, "again\n"))
    assert [*logs.lines(folder, "replica_0/*.log", lambda: False)][-1].startswith("replica 0 rank 0 step 0: ")


def test_what_is_written_meanwhile_follows_once_it_is_whole(run, monkeypatch):
    folder, write = run
    pieces = iter([[(10, "half")], [], [(11, "of it\n")]])
    monkeypatch.setattr(logs.time, "sleep", lambda _: write(0, 0, *next(pieces)))
    goes_on = iter([True, True, True, False])
    found = [*logs.lines(folder, "replica_0/*.log", lambda: next(goes_on))]
    assert [line.split()[-1] for line in found] == ["first", "last", "it"] and "half" in found[-1]


def test_long_log_is_begun_anew_and_read_as_one(run, capsys):
    folder, write = run
    log = folder / "replica_2" / "rank_0.log"
    write(2, 0, (1, "a line of before\n"))
    program = (
        "import pathlib, sys; from monarch_titan.runtime.rotation import RotatedLog\n"
        "log = RotatedLog(pathlib.Path(sys.argv[1]), 50)\n"
        "for n in range(12): print(f'line {n} of many', flush=True); log.rotate_if_large()"
    )
    subprocess.run([sys.executable, "-c", program, str(log)], check=True, timeout=60)
    assert sorted(path.name for path in log.parent.iterdir()) == ["rank_0.log", "rank_0.log.1", "rank_0.log.2"]
    assert main(["logs", str(folder), "--replica", "2"]) == 0
    numbers = [int(line.split()[-3]) for line in capsys.readouterr().out.splitlines()]
    assert numbers == list(range(numbers[0], 12)) and len(numbers) >= 6
