"""What the views say of a step or a batch that keeps failing, and the time for which a run has trained."""

import pytest
from rich.console import Console

from monarch_titan.control.events import RepeatEnded, Resumed, Step, to_json
from monarch_titan.monitor import terminal
from monarch_titan.monitor.prometheus import RunMetrics
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.training_time import training_time
from tests.support.faulty_run import START, run_with_a_fault, with_a_repeat

PLACE = "batch 30 of shard 1"


def fold(view, *later):
    for event in (*with_a_repeat(), *later):
        view(event)
    return view


def live_view(summary):
    console = Console(width=80)
    with console.capture() as capture:
        console.print(*terminal._usage(summary, START + 600))
    return capture.get()


def deadlines(metrics):
    (family,) = (each for each in metrics.families() if each.name == "monarch_titan_give_up_timestamp_seconds")
    return [(sample.labels, sample.value) for sample in family.samples]


def test_first_repeat_gets_a_line_and_the_live_view_counts_down():
    summary = fold(RunSummary())
    assert [note.text for note in summary.notes if PLACE in note.text] == [
        f"{PLACE} keeps failing, probably because of its data. Unless that passes, the run gives up in 58 minutes"
    ]
    assert "Batch 30 of shard 1 keeps failing; giving up in 50 minutes" in live_view(summary)


def test_metric_has_the_place_the_cause_and_the_time():
    labels = {"place": PLACE, "suspect": "data", "error": "killed by SIGKILL"}
    assert deadlines(fold(RunMetrics())) == [(labels, START + 3600)]


@pytest.mark.parametrize(
    ("outcome", "line"),
    [
        ("trained", f"{PLACE} has been trained after all"),
        ("untrained", f"all steps are trained, but no replica has got past {PLACE}: killed by SIGKILL"),
    ],
)
def test_end_of_a_repeat_gets_a_line_and_ends_the_countdown(outcome, line):
    ended = RepeatEnded(time=START + 200, place=PLACE, outcome=outcome)
    summary = fold(RunSummary(), ended)
    assert summary.notes[-1].text == line
    assert "keeps failing" not in live_view(summary) and deadlines(fold(RunMetrics(), ended)) == []


STARTED = next(run_with_a_fault())
RESUMED = Resumed(step=40, outer_step=2, replicas=[0], ignored=[])


def steps(*times):
    return [Step(time=time, replica=0, step=1, loss=1.0, tokens=1, seconds=1.0) for time in times]


@pytest.mark.parametrize(
    ("events", "seconds"),
    [
        pytest.param([STARTED, *steps(10, 30, 20, 40)], 30, id="hosts with different clocks"),
        pytest.param([STARTED, *steps(10, 40), STARTED, RESUMED, *steps(9000, 9005)], 35, id="a pause between starts"),
        pytest.param([STARTED, *steps(10, 5000)], 3600, id="longer than enough"),
        pytest.param([STARTED, RESUMED, *steps(10, 40)], 3600, id="earlier starts in another folder"),
        pytest.param(None, 3600, id="no file"),
    ],
)
def test_training_time(events, seconds, tmp_path):
    path = tmp_path / "events.jsonl"
    if events is not None:
        path.write_text("\n".join(map(to_json, events)), encoding="utf-8")
    assert training_time(path, enough=3600) == seconds
