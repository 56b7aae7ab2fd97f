"""The report counts the tokens and the steps that are in the weights. Replicas are threads, whose passes are known."""

import contextlib
import dataclasses
import errno
import io
import re

import pytest
from rich.console import Console

from monarch_titan.cli.main import main
from monarch_titan.control.events import Event, RunFinished
from monarch_titan.control.folder import requests
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.monitor.report import report
from monarch_titan.monitor.run_state import RunState
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.monitor.trained_lines import token_lines
from monarch_titan.runtime.shared_files import UnreadablePath
from tests.support.threads.actions import kill, kill_for
from tests.support.threads.run import CHECKPOINTS, SYNCHRONOUS

pytestmark = pytest.mark.slow

LOG_INTERVAL = 7
RARE_LOGS = f"metrics.log_freq={LOG_INTERVAL}"
TEXTS = ("torchtitan.config=on_texts", "dataloader.infinite=false", "training.steps=90")


def trained(run, *options, ends=True):
    """Train, add the start to the folder's events, and return the report with single spaces."""
    run.train(*options)
    end = [RunFinished(status="succeeded", seconds=1.0)] if ends else []
    with contextlib.closing(EventLog(run.folder / "events.jsonl", LOG_INTERVAL)) as log:
        for event in [*run.events(Event), *end]:
            log(event)
    console = Console(file=io.StringIO(), width=200)
    assert report(run.folder, console) == 0
    return " ".join(console.file.getvalue().split())


def steps_by_replica(text):
    return [int(steps) for steps in re.findall(r"\d finished \d (\d+)", text)]


def test_failed_replica_shows_its_own_steps_and_the_shortfall_through_a_resume(run):
    run.before(step=6, replica=1, do=kill)
    text = trained(run, RARE_LOGS, CHECKPOINTS)
    assert steps_by_replica(text) == [8, 4]
    assert "96 tokens trained, 32 fewer than the planned 128: replica 1 failed" in text
    text = trained(run, RARE_LOGS, CHECKPOINTS, "training.steps=12")
    assert steps_by_replica(text) == [12, 8]
    assert "160 tokens trained, 32 fewer than the planned 192: replica 1 failed" in text


def test_merged_synchronous_steps_count_if_they_have_read_two_shards(run):
    run.before(step=6, replica=1, do=kill_for(outer_steps=80))
    text = trained(run, RARE_LOGS, SYNCHRONOUS, "training.steps=110", "lr_scheduler.total_steps=110")
    assert steps_by_replica(text) == [110, 5 + 24]
    assert f" {8 * (110 + 29):,} tokens trained, " in text
    assert len(run.inputs) == 110 + 29 + 1, "the step in which it heals has no weight"


def test_skipped_batches_do_not_count(run):
    trained(run, CHECKPOINTS, "training.steps=4")
    assert " 128 tokens trained " in trained(run, CHECKPOINTS, "monarch.skip_data=[4,3]")


@pytest.mark.parametrize("missed_steps", ["make_up", "drop"])
@pytest.mark.parametrize("method", ["diloco", "none"])
@pytest.mark.last_case_in_ci
def test_one_pass_counts_no_padding_and_says_once_that_most_ranks_idle(run, tmp_path, method, missed_steps):
    (tmp_path / "texts").mkdir()
    for name, length in {"a": 250, "b": 9, "c": 20}.items():
        (tmp_path / "texts" / f"{name}.txt").write_text(name * length)
    options = f"dataloader.dataset_path='{tmp_path}/texts'", f"fault_tolerance.semi_sync_method={method}"
    text = trained(run, *TEXTS, *options, "monarch.num_replicas=3", f"monarch.missed_steps={missed_steps}")
    assert "282 tokens trained, 1,878 fewer than the planned 2,160: the data has ended All data is trained" in text
    assert text.count("most ranks have had no data for 20 steps") == 1
    state = RunState.read(run.folder / "events.jsonl")
    state.started = dataclasses.replace(state.started, steps_are_limit=True)
    assert token_lines(state) == ["282 tokens trained"]
    summary = RunSummary()
    for event in run.events(Event):
        summary(event)
    lines = [note.text for note in summary.notes if "to make up for missed steps" in note.text]
    assert len(lines) <= 2 and any("without data" in line for line in lines) == (missed_steps == "make_up")


def test_status_knows_whether_the_run_is_alive(run, capsys):
    assert "its controller was killed" in trained(run, CHECKPOINTS, ends=False)
    with requests.lock_folder(run.folder):
        assert main(["status", str(run.folder)]) == 0
    output = capsys.readouterr().out
    assert "running after" in output and "killed" not in output and "To resume" not in output


def test_reader_who_cannot_ask_a_controller_on_another_host_is_not_told_that_it_was_killed(run, monkeypatch, capsys):
    def refuse(folder):
        raise UnreadablePath(errno.EACCES, "Permission denied", folder)

    trained(run, CHECKPOINTS, ends=False)
    monkeypatch.setattr(requests.lock, "has_ended", lambda folder: False)
    monkeypatch.setattr(requests, "takes_probe", refuse)
    assert main(["status", str(run.folder)]) == 0
    assert "it still runs, or its controller was killed" in " ".join(capsys.readouterr().out.split())
