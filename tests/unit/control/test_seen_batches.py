"""The event file of a large run has one list of the shards per outer step, and loses nothing by that."""

import json
from contextlib import closing

import pytest

from monarch_titan.control.events import OuterStep, to_json
from monarch_titan.control.folder.event_backlog import EventBacklog, merge_backlogs
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.monitor import event_file


def commits(replicas, outer_step=1, batches=100_000):
    fields = {"time": 1.0, "step": 20, "committed": True, "contributed": True, "seconds": 0.1, "bytes": 8}
    fields |= {"seen_batches": list(range(batches, batches + replicas)), "skipped_batches": 7}
    return [OuterStep(replica=each, outer_step=outer_step, participants=replicas, **fields) for each in range(replicas)]


def write(path, events):
    """Log the events, and return the file's text."""
    with closing(EventLog(path)) as log:
        for event in events:
            log(event)
    return path.read_text()


def test_lines_of_up_to_32_replicas_are_complete(tmp_path):
    assert write(tmp_path / "events", commits(32)).splitlines() == [to_json(each) for each in commits(32)]


def test_each_outer_step_has_its_list_once(tmp_path):
    lines = [json.loads(line) for line in write(tmp_path / "events", commits(33, 1) + commits(33, 2)).splitlines()]
    assert [len(line["seen_batches"]) for line in lines] == ([33] + [0] * 32) * 2
    assert {line["skipped_batches"] for line in lines} == {7}


def test_observers_get_every_list(tmp_path):
    reacted = []
    watched = []
    with closing(EventLog(tmp_path / "events")) as log:
        log.react(reacted.append)
        log.watch(watched.append)
        for event in commits(33):
            log(event)
    assert reacted == watched == commits(33)


@pytest.mark.parametrize("merge_steps", [False, True])
def test_reader_restores_every_list(tmp_path, monkeypatch, merge_steps):
    monkeypatch.setattr(event_file, "BLOCK", 4000)
    monkeypatch.setattr(event_file, "MERGE_BYTES", 0)
    path = tmp_path / "events"
    late = commits(40)[20:]
    first_start = commits(40)[:20] + commits(40, 2, batches=5) + late + commits(40, batches=9)
    second_start = commits(2) + commits(40, batches=9)
    write(path, first_start)
    path.write_text(write(path, second_start).rstrip())
    with closing(event_file.EventFile(path, merge_steps=merge_steps)) as file:
        assert list(file.rest()) == first_start + second_start


def test_backlog_does_not_repeat_a_line_without_its_list(tmp_path):
    (tmp_path / "hosts").mkdir()
    backlog = EventBacklog(tmp_path, seconds=60)
    for event in commits(40):
        backlog.add(event)
    backlog.write()
    write(tmp_path / "events.jsonl", commits(40)[:20])
    merge_backlogs(tmp_path)
    with closing(event_file.EventFile(tmp_path / "events.jsonl")) as file:
        assert list(file.rest()) == commits(40)
