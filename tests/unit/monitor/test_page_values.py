"""The page in a real browser shows only values that have happened, and never a dead run as a live one."""

import math
import re
import shutil
import time
from dataclasses import replace

import pytest
from playwright.sync_api import expect

from monarch_titan.cli.main import main
from monarch_titan.control import events
from monarch_titan.control.folder import requests
from tests.support import outlier_run
from tests.support.faulty_run import START, run_with_a_fault, until

pytestmark = pytest.mark.slow


def write(folder, run, mode="w"):
    folder.mkdir(exist_ok=True)
    with (folder / "events.jsonl").open(mode) as file:
        file.writelines(f"{events.to_json(event)}\n" for event in run)


def up_to(step, ago=0.0):
    """The run until all replicas have logged a step, which was some seconds ago."""
    run = [
        *until(
            lambda event: isinstance(event, events.Step) and (event.step, event.replica) == (step, 2),
            run_with_a_fault(),
        )
    ]
    shift = time.time() - ago - run[-1].time
    return [replace(event, time=event.time + shift) for event in run]


def alone(losses):
    yield replace(next(run_with_a_fault(1)), steps=len(losses))
    for step, loss in enumerate(losses, 1):
        yield events.Step(time=START + step, replica=0, step=step, loss=loss, tokens=1000, seconds=1.0)


@pytest.fixture
def saved(tmp_path, page):
    """Return a function that opens the file of ``report -o`` for some events."""

    def saved(run):
        write(tmp_path, run)
        assert main(["report", str(tmp_path), "-o", str(tmp_path / "report.html")]) == 0
        page.goto((tmp_path / "report.html").as_uri())
        return page

    return saved


def place_of(page, step):
    plot = page.locator("#loss-plot")
    plot.scroll_into_view_if_needed()
    first, last = (int(plot.get_attribute(f"aria-value{end}")) for end in ("min", "max"))
    box = plot.bounding_box()
    return box["x"] + 46 + (step - first) / (last - first) * (box["width"] - 54), box["y"] + 99


def read_at(page, step):
    page.mouse.move(*place_of(page, step))
    return page.locator("#loss-reading span").all_text_contents()


def test_step_without_a_value_shows_none_and_a_click_explains_the_outlier(saved):
    page = saved([*outlier_run.left_out(), *outlier_run.steps(41, 45)])
    assert {"step 35", "replica 0: 3", "replica 1: -", "validation: -"} <= set(read_at(page, 35))
    page.locator("#timeline .outlier").click()
    expect(page.locator("#outliers li")).to_be_focused()


def test_nan_is_shown_and_marked(saved):
    page = saved(alone([3.0, 2.5, math.nan]))
    assert page.locator("#figure-loss dd").inner_text().strip() == "nan"
    assert read_at(page, 3) == ["step 3", "mean of replicas: nan"] and page.locator("#loss .nan").count() == 1


def test_recovery_counts_from_the_fault_and_its_cross_opens_it_each_time(saved):
    page = saved(run_with_a_fault())
    expect(page.locator("#failure-1 summary")).to_contain_text("back 5.9 s after the fault")
    for _ in range(2):
        page.locator("#mark-1").click()
        expect(page.locator("#failure-1 p")).to_be_visible()
        page.locator("#failure-1 summary").click()


def test_resumed_run_has_one_history_and_the_loss_of_a_replica_that_trains_alone(saved):
    first = [*run_with_a_fault()]
    later = START + 100
    second = [
        replace(first[0], time=later, steps=80),
        events.Resumed(time=later, step=40, outer_step=2, replicas=[0], ignored=[], tokens=100_000),
        *(replace(each, time=later + 1) for each in first[1:4]),
        *(events.Step(time=later + step, replica=0, step=step, loss=4.0, tokens=1000, seconds=1) for step in (41, 42)),
    ]
    page = saved([*first, *second])
    assert page.locator("#figure-loss dd").inner_text().strip() == "4.0000"
    assert "100,000 in the weights" in page.locator("#figure-tokens").inner_text()
    assert [page.locator(each).count() for each in ("#mark-1", "#timeline .start")] == [1, 1]
    expect(page.locator("#notes")).to_contain_text("replica 1 rank 1 failed")


def test_killed_run_does_not_look_alive(saved):
    page = saved(up_to(25))
    expect(page.locator("#where")).to_contain_text("its controller was killed")
    assert not re.search("training|2,000", page.locator("#replicas").inner_text())
    assert page.locator("#pace-reading span").all_text_contents() == ["step 25", "all replicas: 6,000"]


def test_no_page_is_written_for_no_run(tmp_path):
    write(tmp_path, [])
    assert main(["report", str(tmp_path), "-o", str(tmp_path / "report.html")]) == 2
    assert not (tmp_path / "report.html").exists()


@pytest.fixture
def folder(tmp_path):
    """That of a run that lives."""
    write(tmp_path / "run", up_to(25))
    with requests.lock_folder(tmp_path / "run"):
        yield tmp_path / "run"


def test_page_follows_a_new_run_in_the_same_folder(tmp_path, page, serve):
    write(tmp_path / "run", run_with_a_fault())
    page.goto(serve(tmp_path / "run"))
    expect(page.locator("#failure-1")).to_contain_text("SIGKILL")
    shutil.rmtree(tmp_path / "run")
    expect(page.get_by_role("status")).to_have_text("no run", timeout=30_000)
    other = {"cause": "out of memory", "replica": 2}
    write(
        tmp_path / "run",
        (replace(each, **other) if isinstance(each, events.ReplicaFailed) else each for each in run_with_a_fault()),
    )
    expect(page.locator("#failure-1 summary")).to_contain_text("Replica 2 after 0:17: out of memory", timeout=30_000)
