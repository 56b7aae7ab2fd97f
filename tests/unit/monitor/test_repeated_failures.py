"""What the views say of a step or a batch that keeps failing, and the time for which a run has trained."""

from rich.console import Console

from monarch_titan.monitor import terminal
from monarch_titan.monitor.prometheus import RunMetrics
from monarch_titan.monitor.summary import RunSummary
from tests.support.faulty_run import START, with_a_repeat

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
