"""All views name an outlier, and none keeps a window that is not in the weights."""

import io
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from monarch_titan.control import events
from monarch_titan.monitor import dashboard_data as history_module
from monarch_titan.monitor.dashboard_data import MEAN, PageData
from monarch_titan.monitor.hour_shares import GpuTimeUse
from monarch_titan.monitor.report import print_report
from tests.support.made_events import START, STARTED, fold, outer
from tests.support.outlier_run import found, left_out, spike, steps, undone, with_averaged_gradients


def history_of(run):
    history = PageData()
    for event in run:
        history(event)
    return history


def data_of(run):
    return history_of(run).page(Path("outputs"))


def report_of(run, folder, width=200):
    console = Console(file=io.StringIO(), width=width)
    print_report(console, fold(*run), folder)
    return console.file.getvalue()


@pytest.mark.parametrize("points", [300, 4])
@pytest.mark.parametrize("run", [left_out, undone, with_averaged_gradients, lambda: spike("window dropped")])
def test_discarded_window_leaves_all_curves_also_thinned_ones(run, points, monkeypatch):
    monkeypatch.setattr(history_module, "MIN_POINTS", points)
    monkeypatch.setattr(history_module, "CURVE_POINTS", points)
    data = data_of(run())
    charts = data["charts"]
    for chart in (charts["loss"], charts["more"]["Gradient norm"], charts["more"]["own"]):
        assert {value for line in chart["lines"].values() for point in line for value in point[1:4]} == {3.0}
    assert len(charts["loss"]["lines"]) == 5 and data["loss"] == "3.0000"
    assert [each["discarded"] for each in data["outliers"]] == [True]


@pytest.mark.parametrize(("run", "trained"), [(left_out, 100), (undone, 120), (with_averaged_gradients, 119)])
def test_each_step_in_the_weights_is_drawn_and_counted_once(run, trained):
    assert [step for step, _ in data_of(run())["charts"]["loss"]["lines"][MEAN]] == list(range(1, 41))
    assert fold(*run()).tokens == 100 * trained


def test_outlier_whose_events_arrive_late_leaves_the_curve():
    run = left_out()
    late = [each for each in run if each.time > START + 20 and each.replica == 1]
    curve = data_of([*(each for each in run if each not in late), *late])["charts"]["loss"]["lines"][MEAN]
    assert curve == [(step, 3.0) for step in range(1, 41)]


def test_run_is_at_the_earlier_step_after_an_undone_window():
    assert fold(*spike("window undone", continues_at=20)).step == 20
    assert fold(*spike("window dropped")).step == 40


def test_window_that_is_left_out_at_a_stop_is_lost_work():
    started = events.ReplicaStarted(time=START, replica=1, attempt=0, pids={}, actor_pid=1)
    finished = events.ReplicaFinished(time=START + 10, replica=1, step=10, outer_step=0)
    seconds = fold(STARTED, started, *steps(1, 10), found(1, 10, "left out"), finished).all_hours().seconds
    assert (seconds[GpuTimeUse.USEFUL], seconds[GpuTimeUse.LOST_WORK]) == (0, 20)


SKIP = events.BatchesSkipped(replica=0, shard=0, first_batch=0, batches=5, reason="spike", places=[])


@pytest.mark.parametrize(
    "skips",
    [
        [],
        [SKIP],
        [SKIP, replace(STARTED, step_batches=1), events.Resumed(step=20, outer_step=1, replicas=[0], ignored=[])],
        [STARTED],  # of a version in which a shard ended with its shortest rank
        [replace(outer(20, 0, 1), skipped_batches=5)],
        [events.RowsLeftOut(replica=0, rows=[1], more=0, why=[])],
    ],
)
def test_all_data_is_trained_only_without_skips(skips, tmp_path):
    text = report_of([replace(STARTED, step_batches=1), *skips, events.DataEnded(replica=0, step=40)], tmp_path)
    assert ("All data is trained" in text) == (not skips)
