"""A file of events is read as it grows, and quickly where it is long: what a summary says is the same."""

from __future__ import annotations

import codecs
import contextlib
import dataclasses
import math

import pytest

from monarch_titan.control.events import Step, to_json
from monarch_titan.monitor import event_file
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.trained_lines import trained_steps
from tests.support import diloco_events
from tests.support.faulty_run import run_with_a_fault
from tests.support.made_events import fold


def written(path, events):
    path.write_text("".join(f"{to_json(event)}\n" for event in events))
    return path


@pytest.fixture
def long(monkeypatch):
    monkeypatch.setattr(event_file, "MERGE_BYTES", 0)


def test_long_file_has_fewer_steps_and_the_same_story(tmp_path, long):
    every = list(run_with_a_fault())
    found = list(EventFile(written(tmp_path / "events.jsonl", every)).new())
    steps = [event for event in found if isinstance(event, Step)]
    assert len(steps) < len(every) / 10
    assert [event for event in found if not isinstance(event, Step)] == [
        event for event in every if not isinstance(event, Step)
    ]
    read = fold(*found)
    summary = fold(*every)
    assert (read.notes, str(read), read.tokens) == (summary.notes, str(summary), summary.tokens)
    for replica, expected in summary.replicas.items():
        for name in ("state", "step", "loss", "tokens", "outer_step"):
            assert getattr(read.replicas[replica], name) == getattr(expected, name), name


def test_loss_that_is_no_number_is_not_lost_among_others(tmp_path, long):
    steps = [Step(replica=0, step=n, loss=math.nan if n == 3 else 5.0, tokens=1, seconds=1) for n in range(1, 7)]
    found = list(EventFile(written(tmp_path / "events.jsonl", steps)).new())
    assert [(event.step, event.tokens) for event in found] == [(2, 2), (3, 1), (5, 2), (6, 1)]
    assert math.isnan(found[1].loss)


def test_merged_steps_have_the_readings_of_the_last_and_invent_none(tmp_path, long):
    norms = {1: 1.0, 2: 2.5, 3: None, 4: 2.0, 5: 2.0}
    steps = [Step(replica=0, step=n, loss=5.0, tokens=1, seconds=1, grad_norm=norms[n], lr=n / 10) for n in norms]
    merged, _ = EventFile(written(tmp_path / "events.jsonl", steps)).new()
    assert (merged.grad_norm, merged.lr, merged.mfu) == (2.0, 0.4, None)


def test_broken_line_costs_only_itself(tmp_path, long):
    path = written(tmp_path / "events.jsonl", run_with_a_fault())
    text = path.read_text()
    first = text.index('"event": "step"')
    path.write_text(text[: first + 40] + "\n" + text[first - 20 :])
    assert RunSummary.read(path).notes == fold(*run_with_a_fault()).notes


def test_file_as_an_editor_saves_it_is_the_same(tmp_path):
    path = written(tmp_path / "events.jsonl", run_with_a_fault())
    plain = RunSummary.read(path)
    path.write_bytes(codecs.BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n").rstrip())
    assert (RunSummary.read(path).notes, RunSummary.read(path).finished) == (plain.notes, plain.finished)


def test_half_a_line_is_waited_for(tmp_path):
    path, event = tmp_path / "events.jsonl", Step(time=1.0, replica=0, step=1, loss=5.0, tokens=1, seconds=1)
    text = to_json(event)
    path.write_text(text[:30])
    file = EventFile(path)
    assert list(file.new()) == []
    with path.open("a") as more:
        more.write(text[30:] + "\n")
    assert list(file.new()) == [event]


@pytest.mark.parametrize("name", ["loss", "grad_norm"])
def test_spike_of_one_replica_is_not_lost_among_other_steps(tmp_path, long, name):
    steps = [
        Step(replica=r, step=n, loss=2.0, grad_norm=2.0, tokens=1, seconds=1) for n in range(1, 60) for r in (0, 1)
    ]
    steps[41] = dataclasses.replace(steps[41], **{name: 5.47})
    found = [(each.step, getattr(each, name)) for each in EventFile(written(tmp_path / "events.jsonl", steps)).new()]
    assert found == [(20, 2.0), (20, 2.0), (21, 2.0), (21, 5.47), (58, 2.0), (58, 2.0), (59, 2.0), (59, 2.0)]


def test_two_large_spikes_in_one_group_stay(tmp_path, long):
    steps = [Step(replica=0, step=n, loss={10: 50, 30: 30}.get(n, 2.0), tokens=1, seconds=1) for n in range(1, 60)]
    assert {30, 50} < {each.loss for each in EventFile(written(tmp_path / "events.jsonl", steps)).new()}


def test_stalled_run_has_no_speed_although_its_steps_are_merged(tmp_path, long):
    diloco_events.write(tmp_path / "events.jsonl", replicas=2, steps=120)
    run = RunSummary.read(tmp_path / "events.jsonl")
    assert run.speed(run.last_time + 100) and run.speed(run.last_time + 160) is None


def test_merged_windows_of_many_replicas_have_the_same_figures(tmp_path, monkeypatch):
    path = tmp_path / "events.jsonl"
    diloco_events.write(path, replicas=40, steps=1000, failure_windows=17)
    with contextlib.closing(EventFile(path, merge_steps=False)) as file:
        every = list(file.rest())
    monkeypatch.setattr(event_file, "MERGE_BYTES", 0)
    monkeypatch.setattr(event_file, "BLOCK", 2**20)
    with contextlib.closing(EventFile(path)) as file:
        merged = list(file.rest())
    assert len(merged) < len(every) / 2

    def figures(events):
        run = fold(*events)
        replicas = [(each.outer_steps, trained_steps(run)[number]) for number, each in run.replicas.items()]
        return run.notes, run.tokens, replicas, run.all_hours().rows(), run.checkpoints.complete

    assert figures(merged) == figures(every) and len(fold(*every).failures) == 2
