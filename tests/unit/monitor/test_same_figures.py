"""All views of a simulated run with failures, scaling and resumes give the same figures, judged by its weights."""

import contextlib
import io
import os
import re
import shutil
from dataclasses import replace

import pytest
from rich.console import Console

from monarch_titan.control.events import RunFinished, RunStarted, Step
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.monitor import event_file, trackers
from monarch_titan.monitor.dashboard_data import PageData
from monarch_titan.monitor.prometheus import RunMetrics
from monarch_titan.monitor.report import print_report, read_run
from monarch_titan.monitor.terminal import frame
from monarch_titan.monitor.trained_lines import trained_steps
from tests.simulators.histories.generate import draw
from tests.simulators.histories.play import play
from tests.support.made_events import fold
from tests.support.trackers import configured, curves

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank", "one_core")]

BATCH_TOKENS = 2
SEEDS = {
    13: "synchronous, with a fixed global batch and shards that are taken over",
    14: "restarts after repeated steps",
    18: "synchronous",
    19: "a restart from before the first windows of added replicas",
    26: "a lost report, and swapped shards",
    27: "fragments and resumes",
    58: "resumes",
}
"""A count of each replica's own reports is wrong in these. ``MONARCH_TITAN_HISTORIES`` adds that many more."""
MORE = range(1000, 1000 + int(os.environ.get("MONARCH_TITAN_HISTORIES", "0")))


def printed(show):
    console = Console(file=io.StringIO(), width=300)
    show(console)
    return console.file.getvalue()


def number(text):
    return float(text.replace(",", ""))


def observe(starts, folder):
    """Give each start its own log and observers, as a run does. Return the metrics of the last start."""
    for events in starts:
        shutil.rmtree(folder / "tb", ignore_errors=True)  # TensorBoard cannot order the files of one second
        metrics = RunMetrics()
        tracker = trackers.TrackerWriter(configured(), folder)
        with contextlib.closing(EventLog(folder / "events.jsonl", 10)) as log:
            for event in events:
                for observer in (log, metrics, tracker):
                    observer(event)
    return {sample.name: sample.value for family in metrics.families() for sample in family.samples}


def page_of(events, folder):
    history = PageData()
    for event in events:
        history(event)
    return history.page(folder, now=events[-1].time)


@pytest.mark.parametrize("seed", [*SEEDS, *MORE])
@pytest.mark.ci(case="19")
def test_views_agree_with_each_other_and_with_the_weights(seed, tmp_path, monkeypatch):
    result = play(draw(seed))
    assert result.broken == {}
    if result.batches is None and seed in MORE:
        pytest.skip("the history has used all weights of its model before the run's end")
    if seed in MORE and not any(isinstance(event, Step) for event in result.starts[-1]):
        pytest.skip("its last start has no step, so TensorBoard has no file")
    tokens = BATCH_TOKENS * result.batches
    last = result.starts[-1]
    last.append(RunFinished(time=last[-1].time, status="succeeded", seconds=last[-1].time - last[0].time))
    metrics = observe(result.starts, tmp_path)
    tracked = {name: points[-1].value for name, points in curves(tmp_path).items()}
    live = fold(*last)
    assert (live.tokens, metrics["monarch_titan_tokens"], tracked["tokens/committed"]) == 3 * (tokens,)

    for merge_bytes in (event_file.MERGE_BYTES, 0):  # as a short file, and as a long one
        monkeypatch.setattr(event_file, "MERGE_BYTES", merge_bytes)
        history = PageData()
        read_run(tmp_path, history, history.summary)
        page = history.page(tmp_path)
        report = printed(lambda console, run=history.summary: print_report(console, run, tmp_path, whole=True))
        assert page["tokens"] == number(re.search(r"([\d,]+) tokens trained", report)[1]) == tokens
        assert sum(trained_steps(history.summary).values()) * live.started.step_batches == result.batches
        assert page["overall_speed"] == pytest.approx(live.tokens_per_second, rel=0.01)
        assert f"{page['overall_speed']:,.0f} tokens/s overall" in report
        assert page["failure_count"] == tracked["replicas/failures"] and f" {page['failure_count']} failure" in report
        assert page["recovered"] == tracked["replicas/recoveries"]
        if (loss := metrics.get("monarch_titan_loss")) is not None:  # or the last start has logged no step
            assert page["loss"] == f"{loss:.4f}" and f"loss {loss:.4f}" in report
        shown = [each["back"] for each in page["failures"][: len(live.failures)] if each["back"]]
        seconds = sum(float(each.split()[1]) for each in shown)
        assert len(shown) == metrics["monarch_titan_recovery_seconds_count"]
        assert seconds == pytest.approx(metrics["monarch_titan_recovery_seconds_sum"], abs=0.051 * len(shown))

    # An image model has batches, but no tokens.
    without_tokens = (
        replace(event, step_tokens=0) if isinstance(event, RunStarted) else event
        for events in result.starts
        for event in events
    )
    assert sum(trained_steps(fold(*without_tokens)).values()) * live.started.step_batches == result.batches

    steps = [index for index, event in enumerate(last) if isinstance(event, Step)]
    for index in steps[:: max(1, len(steps) // 8)]:
        so_far = last[: index + 1]
        speed = page_of(so_far, tmp_path)["speed"]
        view = frame(fold(*so_far), now=so_far[-1].time, height=99)
        rows = re.findall(r"^ *(?:all|\d+)  .*", printed(lambda console, view=view: console.print(view)), re.MULTILINE)
        cell = rows[-1].split()[-2 if len(rows) > 1 else -3]
        assert cell == ("-" if speed is None else f"{speed:,.0f}")
