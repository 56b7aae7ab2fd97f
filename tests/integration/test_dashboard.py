"""The page of a run follows it, in a real browser."""

from __future__ import annotations

import re

import pytest

from monarch_titan.control.events import ReplicaFailed, Step
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration


def test_failure_is_on_the_page_of_a_run_that_goes_on(tmp_path, page, serve, violations):
    slow = ("training.steps=100000", "dataloader.batch_seconds=0.2")
    with TrainingRun(tmp_path, *slow, "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 12']") as run:
        run.wait_for(Step)
        page.goto(serve(run.folder))
        page.get_by_role("status").get_by_text("running").wait_for()
        run.wait_for(ReplicaFailed)
        page.get_by_text("Replica 1 after").wait_for(timeout=60_000)
        page.get_by_text(re.compile("; back .* after the fault")).wait_for(timeout=60_000)
        assert violations(page) == {}
