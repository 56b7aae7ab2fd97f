"""Curves of a run with several replicas: the thick one has the mean of one step, whichever replica is ahead."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    Event,
    Metrics,
    OuterStep,
    ReplicaFailed,
    ReplicaLeft,
    ReplicaStarted,
    Restarted,
    Resumed,
    RunStarted,
    Step,
    Validation,
    to_json,
)
from monarch_titan.monitor import event_file
from monarch_titan.monitor.dashboard_data import MEAN, PageData
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.step_means import StepMeans
from tests.support.faulty_run import START, run_with_a_fault


def begun(replicas: int = 2) -> RunStarted:
    return dataclasses.replace(next(run_with_a_fault(replicas)), time=START)


def step(replica: int, number: int, loss: float) -> Step:
    return Step(time=START + number, replica=replica, step=number, loss=loss, tokens=100, seconds=1.0)


def page(*events: Event) -> dict:
    history = PageData()
    for event in events:
        history(event)
    return history.page(Path("outputs"), now=START + 100)


def test_all_is_the_mean_of_one_step():
    """A new loss was averaged with the previous one of the other replica: 0.55 for 0.487 and 0.487."""
    found = page(begun(), step(0, 1, 0.7), step(1, 1, 0.613), step(0, 2, 0.487), step(1, 2, 0.487))
    assert found["charts"]["loss"]["lines"][MEAN] == [(1, pytest.approx(0.6565)), (2, 0.487)]
    assert (found["loss"], found["loss_step"]) == ("0.4870", 2)


def test_replica_that_is_ahead_is_waited_for():
    steps = [*(step(0, number, 2.0) for number in range(1, 6)), *(step(1, number, 4.0) for number in range(1, 4))]
    found = page(begun(), *steps)
    assert found["charts"]["loss"]["lines"][MEAN] == [(1, 3.0), (2, 3.0), (3, 3.0)]
    assert (found["step"], found["loss_step"]) == (5, 3)


def test_replica_that_failed_is_not_waited_for_and_its_line_has_each_step_once():
    found = page(*run_with_a_fault())
    assert found["charts"]["loss"]["lines"][MEAN] == [
        (number, pytest.approx(9 - number / 10)) for number in range(1, 41)
    ]
    assert [x for x, _ in found["charts"]["loss"]["lines"]["replica 1"]] == list(range(1, 31))


def ended_early(replica: int, number: int) -> OuterStep:
    exchange = {"participants": 2, "committed": True, "contributed": True, "seconds": 0.1, "bytes": 1}
    return OuterStep(
        time=START + number, replica=replica, outer_step=number // 10, step=number, steps_cut=9, **exchange
    )


def test_window_that_a_slow_replica_ended_early_has_its_point_at_once():
    events = [begun(), step(0, 1, 2.0), step(1, 1, 4.0), step(0, 10, 1.0), ended_early(1, 10)]
    found = page(*events)
    assert found["charts"]["loss"]["lines"][MEAN] == [(1, 3.0), (10, 1.0)]
    assert (found["loss"], found["loss_step"]) == ("1.0000", 10)


def test_point_that_waited_for_a_replica_is_drawn_when_that_leaves():
    left = ReplicaLeft(time=START + 11, replica=1, attempt=0)
    found = page(begun(), step(0, 1, 2.0), step(1, 1, 4.0), step(0, 10, 1.0), left, step(0, 20, 0.5))
    assert found["charts"]["loss"]["lines"][MEAN] == [(1, 3.0), (10, 1.0), (20, 0.5)]


def test_point_keeps_the_loss_of_a_replica_that_leaves_after_it():
    left = ReplicaLeft(time=START + 2, replica=1, attempt=0)
    found = page(begun(), step(0, 1, 2.0), step(1, 1, 4.0), left, step(0, 2, 1.0))
    assert found["charts"]["loss"]["lines"][MEAN] == [(1, 3.0), (2, 1.0)]


def test_step_that_is_repeated_with_the_same_loss_keeps_its_point():
    back = Restarted(time=START + 21, source="checkpoint", step=10, outer_step=0, replicas=[0], stopped=[])
    found = page(begun(1), step(0, 10, 2.0), step(0, 20, 1.0), back, step(0, 20, 1.0), step(0, 30, 0.5))
    assert found["charts"]["loss"]["lines"][MEAN] == [(10, 2.0), (20, 1.0), (30, 0.5)]


def test_replicas_that_go_back_to_a_checkpoint_count_from_there():
    back = Restarted(time=START + 31, source="checkpoint", step=10, outer_step=1, replicas=[0, 1], stopped=[])
    before = [step(0, 10, 2.0), step(1, 10, 2.0), step(0, 30, 1.0), ended_early(1, 30)]
    found = page(begun(), *before, back, step(0, 20, 1.0), step(1, 20, 2.0))
    assert found["charts"]["loss"]["lines"][MEAN] == [(10, 2.0), (20, 1.5)]


def test_validation_and_own_numbers_are_means_too():
    validations = [Validation(time=START + 9, replica=replica, step=9, loss=replica) for replica in range(2)]
    own = [Metrics(time=START + 9, replica=replica, step=9, values={"hours": replica}) for replica in range(2)]
    alone = [Metrics(time=START + 9, replica=1, step=at, values={"only here": at}) for at in (3, 6)]
    charts = page(begun(), step(0, 1, 1.0), step(1, 1, 1.0), *validations, *own, *alone)["charts"]
    assert charts["loss"]["lines"]["validation"] == charts["more"]["hours"]["lines"][MEAN] == [(9, 0.5)]
    assert charts["more"]["only here"]["lines"][MEAN] == [(6, 6.0)]


def test_continued_run_has_its_earlier_failures_and_curves_once():
    first = [event for event in run_with_a_fault() if getattr(event, "step", 0) <= 35]
    start, *rest = (dataclasses.replace(event, time=event.time + 1000) for event in run_with_a_fault())
    resumed = Resumed(time=start.time, step=20, outer_step=1, replicas=[0, 1, 2], ignored=[])
    later = [event for event in rest if isinstance(event, Step) and event.step > 20 and event.replica != 1]
    found = page(*first, start, resumed, *later)
    assert (found["failure_count"], found["first_step"], found["resumed"]) == (1, 0, 20)
    (failure,) = found["failures"]
    assert failure["time"] == pytest.approx(17.3)
    assert "into an earlier start of the run" in failure["text"]
    for points in found["charts"]["loss"]["lines"].values():
        assert [x for x, _ in points] == sorted({x for x, _ in points})


def test_long_file_has_the_same_mean(tmp_path, monkeypatch):
    """Steps of a replica are read together there, and must end at the same step for all replicas."""
    monkeypatch.setattr(event_file, "MERGE_BYTES", 0)
    monkeypatch.setattr(event_file, "MERGED_STEPS", 8)
    start = begun()
    lagging = [step(replica, number - replica, number - replica) for number in range(1, 202) for replica in range(2)]
    events = [start, *(event for event in lagging if 1 <= event.step <= 200)]
    path = tmp_path / "events.jsonl"
    path.write_text("".join(f"{to_json(event)}\n" for event in events))
    curve = page(*EventFile(path).new())["charts"]["loss"]["lines"][MEAN]
    assert len(curve) >= 25
    assert all(value == at for at, value in curve)


def test_replica_alone_that_goes_back_to_a_checkpoint_takes_its_losses_back():
    means = StepMeans()
    for at in (1, 2, 3, 2):
        means.add(0, at, 10 * at)
    assert means.newest({0: 0}) == (2, 20)
    failure = [event for event in run_with_a_fault() if isinstance(event, ReplicaFailed | ReplicaStarted)][-2:]
    again = [*(dataclasses.replace(event, replica=0) for event in failure), step(0, 2, 0.5)]
    found = page(begun(1), *(step(0, number, 1.0) for number in range(1, 5)), *again)
    assert found["charts"]["loss"]["lines"][MEAN] == [(1, 1.0), (2, 0.5)]


@pytest.mark.parametrize(("tokens", "mean"), [((10, 90), 2.8), ((10, 0), 2.0), ((0, 0), 2.0)])
def test_losses_of_a_run_are_means_over_tokens_if_all_replicas_tell_theirs(tokens, mean):
    events = [begun(2)]
    for replica, (loss, count) in enumerate(zip((1.0, 3.0), tokens, strict=True)):
        events.append(dataclasses.replace(step(replica, 1, loss), loss_tokens=count))
        events.append(Validation(replica=replica, step=1, loss=loss, loss_tokens=count))
    history = PageData()
    for event in events:
        history(event)
    assert history.summary.mean_loss == history.summary.mean_validation == (1, pytest.approx(mean))


def test_readings_are_those_of_the_step_of_the_loss_although_a_replica_is_ahead():
    def read(replica, number, **readings):
        return dataclasses.replace(step(replica, number, 5.0), lr=number / 10, **readings)

    ahead = read(0, 1, grad_norm=1.0), read(0, 2, grad_norm=90.0)
    readings = page(begun(), *ahead, read(1, 1, grad_norm=3.0), read(1, 2))["charts"]["more"]
    assert readings["Gradient norm"]["lines"][MEAN] == [(1, 2.0), (2, 90.0)]
    assert readings["Learning rate"]["lines"][MEAN] == [(1, 0.1), (2, 0.2)]
    assert "MFU, %" not in readings


def test_validation_is_drawn_although_a_slow_replica_skips_its_step():
    cut = {"outer_step": 1, "step": 4, "participants": 2, "committed": True, "contributed": True, "steps_cut": 2}
    events = step(0, 1, 5.0), step(1, 1, 5.0), Validation(replica=0, step=3, loss=4.0)
    assert page(begun(), *events)["charts"]["loss"]["lines"].get("validation", []) == []
    found = page(begun(), *events, OuterStep(replica=1, seconds=0.1, bytes=1, **cut))
    assert found["charts"]["loss"]["lines"].get("validation", []) == [(3, 4.0)]


def test_waiting_is_drawn_only_where_the_replica_would_seem_to_train():
    waits = (
        dataclasses.replace(each, waiting_seconds=4.0) if isinstance(each, OuterStep) else each
        for each in run_with_a_fault()
    )
    exchanges = page(*waits)["timeline"]["exchanges"]
    waited = [(replica, seconds) for replica, *_, seconds, _is_refused in exchanges[3:]]
    assert waited == [(0, 4.0), (1, 0.0), (2, 4.0)], "replica 1 was healing"
