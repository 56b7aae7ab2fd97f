"""``events.jsonl``: one line an event, the same for years, read back as it was written."""

from __future__ import annotations

import dataclasses
import errno
import json
import math
import re
import threading
from typing import Any

import pytest

from monarch_titan.control import events
from monarch_titan.control.events import (
    Event,
    ObserverFailed,
    ReplicaStarted,
    RunFinished,
    Step,
    WriteFailed,
    from_json,
    to_json,
)
from monarch_titan.control.folder import event_log
from monarch_titan.control.folder.event_log import EventLog

# Other tools read these names: they may be added to, never changed.
NAMES = [
    "run_started",
    "lighthouse_started",
    "lighthouse_failed",
    "resumed",
    "restarted",
    "replica_started",
    "replica_behind",
    "repeat_ended",
    "on_end_missed",
    "replica_rejoined",
    "source_used",
    "transport_limited",
    "checkpoint_saved",
    "checkpoint_damaged",
    "download_started",
    "download_failed",
    "checkpoint_downloaded",
    "bucket_not_freed",
    "upload_started",
    "checkpoint_uploaded",
    "upload_failed",
    "uploads_recovered",
    "upload_awaited",
    "copy_restored",
    "copies_off",
    "spare_started",
    "spare_ready",
    "spare_failed",
    "step",
    "validation",
    "validation_skipped",
    "metrics",
    "rows_left_out",
    "data_ended",
    "data_left",
    "step_padded",
    "outlier_found",
    "batches_cleared",
    "batches_skipped",
    "spike_persisted",
    "hosts_awaited",
    "hosts_lent",
    "controller_cut_off",
    "controller_reconnected",
    "hosts_left_out",
    "hosts_changed",
    "hosts_idle",
    "size_changed",
    "size_kept",
    "outage_began",
    "jobs_kept",
    "gpus_idle",
    "rdma_unusable",
    "fallback_used",
    "code_warning",
    "data_warning",
    "jobs_awaited",
    "job_not_cancelled",
    "quorum",
    "outer_step",
    "replica_state",
    "replicas_differ",
    "replica_slow",
    "replica_replaced",
    "spare_left",
    "export_refused",
    "write_failed",
    "replica_failed",
    "replica_lost",
    "replica_left",
    "scaled",
    "replica_finished",
    "fault_injected",
    "observer_failed",
    "run_ending",
    "run_finished",
]

SAMPLES: dict[str, Any] = {
    "dict[str, float]": {"mine": 1.5},
    "dict[str, Any] | None": {"run": "stable", "step": 8, "tokens": None},
    "int": 3,
    "float": 0.25,
    "bool": True,
    "str": "a \u00fcnicode\nline",
    "int | None": None,
    "float | None": 0.5,
    "str | None": "why",
    "list[int]": [0, 2],
    "list[str]": ["one", "two"],
    "dict[str, str]": {"torch": "2.13.0"},
    "dict[int, int]": {0: 100, 1: 101},
    "dict[str, dict[str, float]]": {"all_gather": {"bytes": 264, "seconds": 0.5}},
}


def sample(kind: type[Event]) -> Event:
    """An event with a value in every field."""
    return kind(**{field.name: SAMPLES[str(field.type)] for field in dataclasses.fields(kind)})


def step(**changes: Any) -> Step:
    return dataclasses.replace(Step(time=1.5, replica=0, step=7, loss=2.5, tokens=100, seconds=0.5), **changes)


def test_names_are_those_that_other_tools_know():
    assert sorted(Event.kinds) == sorted(NAMES)


def test_name_is_the_class_in_snake_case():
    assert [Event.kinds[name].__name__ for name in NAMES] == [name.title().replace("_", "") for name in NAMES]


def test_no_event_class_is_left_out():
    defined = {value for value in vars(events).values() if isinstance(value, type) and issubclass(value, Event)}
    assert defined - {Event} == set(Event.kinds.values())


@pytest.mark.parametrize("name", NAMES)
def test_event_is_read_back_as_it_was_written(name):
    event = sample(Event.kinds[name])
    line = to_json(event)
    assert "\n" not in line
    assert from_json(line) == event


def test_time_and_name_come_first():
    assert to_json(step()).startswith('{"time": 1.5, "event": "step", "replica": 0, ')


def test_time_is_told_to_the_millisecond():
    assert json.loads(to_json(step(time=1.23456)))["time"] == 1.235


def test_event_knows_when_it_happened():
    before, event, after = (RunFinished(status="succeeded", seconds=1.0) for _ in range(3))
    assert before.time <= event.time <= after.time


def test_ranks_are_numbers_again():
    line = to_json(ReplicaStarted(replica=1, attempt=0, pids={0: 100, 1: 101}, actor_pid=99))
    assert json.loads(line)["pids"] == {"0": 100, "1": 101}
    assert from_json(line).pids == {0: 100, 1: 101}


def test_loss_that_is_no_number_is_read_back():
    assert math.isnan(from_json(to_json(step(loss=math.nan))).loss)


@pytest.mark.parametrize("name", NAMES)
def test_any_number_that_is_not_finite_is_read_back_as_nan(name):
    event = sample(Event.kinds[name])
    numbers = [each.name for each in dataclasses.fields(event) if each.type == "float" and each.name != "time"]
    read = from_json(to_json(dataclasses.replace(event, **dict.fromkeys(numbers, math.inf))))
    assert all(math.isnan(getattr(read, each)) for each in numbers)


def test_unknown_event_is_an_error_that_names_it():
    message = re.escape("unknown event 'comet_seen'; this version knows checkpoint_saved, ")
    with pytest.raises(ValueError, match=message):
        from_json('{"time": 1, "event": "comet_seen"}')


def test_field_of_a_newer_version_is_left_out():
    assert from_json(to_json(step())[:-1] + ', "moon": "full"}') == step()


# The file ------------------------------------------------------------------------------------------------------------


def lines(path) -> list[Event]:
    return [from_json(line) for line in path.read_text().splitlines()]


def test_log_can_be_read_after_every_event(tmp_path):
    log = EventLog(tmp_path / "events.jsonl")
    for number in range(3):
        log(step(step=number))
        assert [event.step for event in lines(tmp_path / "events.jsonl")] == list(range(number + 1))
    log.close()


def test_log_of_an_earlier_run_is_kept(tmp_path):
    for number in range(2):
        log = EventLog(tmp_path / "events.jsonl")
        log(step(step=number))
        log.close()
    assert [event.step for event in lines(tmp_path / "events.jsonl")] == [0, 1]


def test_observers_see_each_event_in_order(tmp_path):
    seen, watched = [], []
    log = EventLog(tmp_path / "events.jsonl")
    log.react(lambda event: seen.append(("first", event.step)))
    log.react(lambda event: seen.append(("second", event.step)))
    log.watch(lambda event: watched.append(event.step))
    for number in range(100):
        log(step(step=number))
    log.close()
    assert seen == [(who, number) for number in range(100) for who in ("first", "second")]
    assert watched == list(range(100))


def test_observer_that_raises_is_named_and_shown_nothing_more(tmp_path):
    def picky(event: Event) -> None:
        shown.append(event.step)
        assert event.step != 1, "not this one"

    shown: list[int] = []
    log = EventLog(tmp_path / "events.jsonl")
    log.watch(picky)
    for number in range(3):
        log(step(step=number))
        log._watching and log._watching[0].wait()
    log(step(step=3))
    log.close()
    assert shown == [0, 1]
    (failed,) = [event for event in lines(tmp_path / "events.jsonl") if isinstance(event, ObserverFailed)]
    assert failed.observer.endswith("picky") and failed.error.startswith("AssertionError: not this one")


def test_warning_of_an_observer_is_logged_or_printed_and_it_sees_further_events(tmp_path, capsys):
    def tracker(event: Event) -> None:
        if not isinstance(event, ObserverFailed):
            raise event_log.ObserverWarning(f"no {type(event).__name__}")

    log = EventLog(tmp_path / "events.jsonl")
    log.watch(tracker)
    log(step(step=1))
    log.detach_failed_observers()
    log(RunFinished(status="succeeded", seconds=1.0))
    log.close()
    _, warning, last = lines(tmp_path / "events.jsonl")
    assert (warning.error, warning.continues, type(last)) == ("no Step", True, RunFinished)
    assert capsys.readouterr().err == "monarch-titan: no RunFinished\n"


def test_nobody_waits_for_an_observer_that_is_slow(tmp_path, monkeypatch):
    monkeypatch.setattr(event_log, "KEEPS_UP_SECONDS", 0.05)
    free, seen = threading.Event(), []
    log = EventLog(tmp_path / "events.jsonl")
    log.watch(lambda event: free.wait(30))
    log.watch(seen.append)
    for number in range(3):
        log(step(step=number))
    log.detach_failed_observers()
    log(RunFinished(time=2.0, status="succeeded", seconds=1.0))
    log.close()
    free.set()
    *_, failed, finished = lines(tmp_path / "events.jsonl")
    assert failed.error == "it is 3 events behind" and isinstance(finished, RunFinished)
    assert seen[-1] == finished


def test_observer_can_log_what_follows_from_an_event(tmp_path):
    seen = []
    log = EventLog(tmp_path / "events.jsonl")
    log.react(seen.append)

    def react(event: Event) -> None:
        if isinstance(event, Step):
            log(RunFinished(time=2.0, status="failed", seconds=1.0))

    log.react(react)
    log(step())
    log.close()
    assert [type(event) for event in seen] == [Step, RunFinished]
    assert lines(tmp_path / "events.jsonl") == seen


def test_loss_that_is_not_finite_is_null_in_the_file() -> None:
    line = to_json(Step(replica=0, step=1, loss=float("nan"), tokens=1, seconds=1.0))
    assert json.loads(line, parse_constant=lambda _: pytest.fail("not JSON"))["loss"] is None
    assert math.isnan(from_json(line).loss)


def test_number_that_is_not_finite_is_null_at_any_depth() -> None:
    traffic = {"NaN": {"error": -math.inf, "bytes": 0.1}}
    line = to_json(Step(replica=0, step=1, loss=1.0, tokens=1, seconds=1.0, float8=traffic))
    assert json.loads(line)["float8"] == {"NaN": {"error": None, "bytes": 0.1}}
    assert math.isnan(from_json(line).float8["NaN"]["error"]) and from_json(line).grad_norm is None
    assert from_json(line.replace('"error": null', '"error": -Infinity')).float8 == traffic, "as 0.4.0 wrote it"


class FullDisk:
    """Stands in for a file: takes so many bytes, and then none."""

    def __init__(self, room: int) -> None:
        self.room, self.held = room, b""

    def write(self, data: bytes) -> int:
        if not self.room:
            raise OSError(errno.ENOSPC, "No space left on device")
        taken = data[: self.room]
        self.room -= len(taken)
        self.held += taken
        return len(taken)


def test_full_disk_loses_no_event(tmp_path):
    seen: list[Event] = []
    log = EventLog(tmp_path / "events.jsonl")
    log.react(seen.append)
    disk = log._file = FullDisk(100)
    for number in range(4):
        log(step(step=number))
    failed = [event for event in seen if isinstance(event, WriteFailed)]
    assert [(event.replica, event.error) for event in failed] == [(None, "No space left on device")], "told once"
    disk.room = 10_000
    log(step(step=4))
    written = [from_json(line) for line in disk.held.decode().splitlines()]
    assert [event.step for event in written if isinstance(event, Step)] == [0, 1, 2, 3, 4]
    assert [type(event) for event in written] == [type(event) for event in seen]


def test_disk_that_stays_full_takes_no_more_and_more_memory(tmp_path, monkeypatch):
    log = EventLog(tmp_path / "events.jsonl")
    monkeypatch.setattr(log, "KEPT", 1000)
    disk = log._file = FullDisk(0)
    for number in range(100):
        log(step(step=number))
    log(RunFinished(status="succeeded", seconds=1.0, reason=""))
    disk.room = 1_000_000
    for number in (100, 101):
        log(step(step=number))
    written = [from_json(line) for line in disk.held.decode().splitlines()]
    assert len(disk.held) < 2000
    assert isinstance(written[-2], RunFinished) and written[-1].step == 101


def test_disk_that_is_full_again_is_told_of_again(tmp_path):
    seen: list[Event] = []
    log = EventLog(tmp_path / "events.jsonl")
    log.react(seen.append)
    disk = log._file = FullDisk(0)
    log(step())
    disk.room = 10_000
    log(step())
    disk.room = 0
    log(step())
    assert sum(isinstance(event, WriteFailed) for event in seen) == 2


def test_half_a_line_that_a_full_disk_has_left_is_not_gone_on_with(tmp_path):
    path = tmp_path / "events.jsonl"
    path.write_text(to_json(step()) + "\n" + to_json(step())[:20])
    for number in (1, 2):
        log = EventLog(path)
        log(step(step=number))
        log.close()
    _, half, *whole = path.read_text().splitlines()
    assert half == to_json(step())[:20]
    assert [from_json(line).step for line in whole] == [1, 2]
