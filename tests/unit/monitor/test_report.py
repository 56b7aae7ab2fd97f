"""The report at the end: how the run ended, what failed and how fast it was back."""

import dataclasses
import io
import re
import shlex
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.config.sources import gather
from monarch_titan.control.events import (
    Event,
    OuterStep,
    ReplicaFailed,
    ReplicaFinished,
    ReplicaLeft,
    ReplicaStarted,
    Resumed,
    RunFinished,
    RunStarted,
    Scaled,
    Step,
    to_json,
)
from monarch_titan.monitor.report import equal_models, print_report, report
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.resume.read_only import find_run
from monarch_titan.stored.config import with_version
from tests.support.checkpoints import seal
from tests.support.faulty_run import run_with_a_fault, until
from tests.support.made_events import fold

START = 1000.0
FAILED = ReplicaFailed(
    time=START + 17.4,
    replica=1,
    attempt=0,
    rank=1,
    step=30,
    cause="killed by SIGKILL",
    log="replica_1/rank_1.log",
    action="respawn",
)
END = RunFinished(time=START + 93.5, status="succeeded", seconds=93.5)


def outer_step(at: float, replica: int, number: int) -> OuterStep:
    return OuterStep(
        time=START + at,
        replica=replica,
        outer_step=number,
        step=20 * number,
        participants=2,
        committed=True,
        contributed=True,
        seconds=0.1,
        bytes=1 << 20,
    )


def run(*failures: Event, end: RunFinished | None = END) -> Iterator[Event]:
    """Two replicas for 40 steps; ``failures`` come between the two outer steps and replica 1 is back at the second."""
    yield RunStarted(
        time=START,
        dump_folder="outputs/demo",
        num_replicas=2,
        min_replicas=2,
        ranks_per_replica=2,
        steps=40,
        method="diloco",
        sync_steps=20,
        device="cpu",
        versions={},
    )
    for replica in range(2):
        yield ReplicaStarted(time=START + 2, replica=replica, attempt=0, pids={0: 1, 1: 2}, actor_pid=9)
    for number in (1, 2):
        for replica in range(2):
            yield Step(time=START + 12, replica=replica, step=20 * number, loss=5.0, tokens=18700, seconds=10.0)
            yield outer_step(3 + 10 * number, replica, number)
        for failure in failures if number == 1 else ():
            yield failure
            if isinstance(failure, ReplicaFailed):
                yield ReplicaStarted(
                    time=failure.time + 1, replica=1, attempt=failure.attempt + 1, pids={0: 3, 1: 4}, actor_pid=9
                )
    for replica in range(2):
        yield ReplicaFinished(time=START + 93, replica=replica, step=40, outer_step=2)
    if end is not None:
        yield end


def printed(events: Iterator[Event], width: int = 80, folder: Path = Path("outputs/demo")) -> list[str]:
    summary, out = RunSummary(), io.StringIO()
    for event in events:
        summary(event)
    print_report(Console(file=out, width=width), summary, folder)
    return [line.rstrip() for line in out.getvalue().splitlines()]


def test_the_reason_of_a_failed_run_is_told():
    end = dataclasses.replace(END, status="failed", reason="1 of 2 replicas left, 2 needed")
    assert "failed after 93.5 s (0:01:33): 1 of 2 replicas left, 2 needed" in printed(run(FAILED, end=end))


def test_a_success_before_the_last_step_says_who_ended_the_run():
    started, *rest = run()
    told = "stopped early at step 40 of 100 (requested by a callback or the trainer)"
    assert told in " ".join(printed(iter([dataclasses.replace(started, steps=100), *rest]), width=120))
    assert "stopped early" not in " ".join(printed(run(), width=120))


def test_a_run_without_an_end_is_not_called_a_success():
    summary = fold(*run(end=None))
    summary.is_alive = False
    console = Console(file=io.StringIO(), width=200)
    print_report(console, summary, "outputs/demo")
    text = console.file.getvalue()
    assert "no end recorded after 93.0 s (0:01:33): its controller was killed" in text
    assert not re.search("succeeded|  training  |Now:", text)


def test_status_tells_what_a_run_does_now(monkeypatch):
    events = [*until(lambda event: isinstance(event, Step) and event.step == 26, run_with_a_fault())][:-1]
    now = events[-1].time
    events += [Scaled(time=now, from_replicas=3, to_replicas=2, reason=""), ReplicaLeft(time=now, replica=2, attempt=0)]
    monkeypatch.setattr(time, "time", lambda: now)
    lines = printed(iter(events), width=200)
    assert lines[1].startswith("2 replicas x 2 ranks")
    assert "Now: 4,000 tokens/s with 2 of 2 replicas, learning rate 0.025, about 8 s left" in lines
    monkeypatch.setattr(time, "time", lambda: now + 480)
    assert "Now: no replica trains; the last event was 8 minutes ago" in printed(iter(events), width=200)


def test_outer_steps_of_a_run_that_goes_on_are_its_own():
    earlier = Resumed(time=START, step=20, outer_step=1, replicas=[0, 1], ignored=[])
    assert "step 40 of 40, loss 5.0000, 1 outer step since step 20, " in " ".join(printed(run(earlier)))


def continued(step: int = 20) -> list[Event]:
    """A run that is killed after a failure, and continued from a checkpoint without another one."""
    first = [event for event in run(FAILED, end=None) if not isinstance(event, ReplicaFinished)]
    start, *rest = (dataclasses.replace(event, time=event.time + 1000) for event in run())
    resumed = Resumed(time=start.time, step=step, outer_step=step // 20, replicas=[0, 1], ignored=[])
    return [*first, start, resumed, *rest]


@pytest.mark.parametrize("status", ["succeeded", "interrupted", "failed"])
def test_model_of_a_failed_run_is_not_offered(monkeypatch, status):
    monkeypatch.setattr(RunFolder, "newest_export", lambda _: Path("model/step-40"))
    lines = printed(run(end=dataclasses.replace(END, status=status)))
    assert ("Load the model in Python" in lines) == (status != "failed")


def test_failures_are_those_of_the_whole_run():
    text = " ".join(printed(iter(continued()), width=200))
    assert "1 failure (1 before it resumed from step 20), " in text
    assert "Replica 1 rank 1 failed 17.4 s into an earlier start of the run, at step 30: killed by SIGKILL." in text


def test_failures_are_counted_since_the_step_from_which_they_are_known():
    events = continued()
    place = next(place for place, event in enumerate(events) if isinstance(event, Resumed))
    assert "0 failures since step 20, " in " ".join(printed(iter(events[place - 1 :]), width=200))


def test_run_that_began_anew_in_between_is_no_part_of_it():
    """It had checkpoints switched off, and did not reach the step of the one that is there."""
    events = continued()
    place = next(place for place, event in enumerate(events) if isinstance(event, Resumed))
    other = dataclasses.replace(FAILED, time=events[place - 1].time + 1, replica=0, step=3, cause="another run's")
    text = " ".join(printed(iter([*events[:place], other, *events[place - 1 :]]), width=200))
    assert "1 failure (1 before it resumed from step 20), " in text
    assert "another run's" not in text


def continuing(folder: Path, saved: int, config: str, *events: Event) -> list[str]:
    """The report of a run of 40 steps with this configuration, from the line about its newest checkpoint on."""
    part = folder / "replica_0" / "checkpoint" / f"step-{saved}"
    part.mkdir(parents=True)
    seal(part)
    (folder / "config.toml").write_text(config)
    lines = printed(run(*events), folder=folder, width=400)
    return lines[next(index for index, line in enumerate(lines) if line.startswith("Saved")) :]


@pytest.mark.parametrize(
    ("config", "more"),
    [
        ('lr_scheduler.total_steps = "null"', " training.steps=80"),
        ("lr_scheduler.total_steps = 40", " training.steps=80 lr_scheduler.total_steps=80"),
        ("lr_scheduler.total_steps = 100", " training.steps=80"),
        ("checkpoint.load_step = 20", " training.steps=80"),
        (
            "checkpoint = {load_step=20, load_only=true}",
            " training.steps=80 checkpoint.load_only=false checkpoint.load_step=-1",
        ),
        ("checkpoint.load_only = true", " training.steps=80 checkpoint.load_only=false"),
        ("checkpoint.enable = false", " training.steps=80 checkpoint.enable=true"),
        ('checkpoint.exclude_from_loading = ["a"]', " training.steps=80"),
        (
            'checkpoint.exclude_from_loading = ["lr_scheduler"]\nlr_scheduler.total_steps = 9',
            " training.steps=80 lr_scheduler.total_steps=null",
        ),
    ],
)
def test_the_suggested_command_changes_what_would_keep_it_from_continuing(tmp_path, config, more):
    lines = continuing(tmp_path, 40, config)
    assert lines[:2] == [
        "Saved at step 40. To resume with more steps (the learning rate may jump):",
        f"monarch-titan train {tmp_path}/config.toml{more}",
    ]


def test_a_checkpoint_of_an_earlier_start_is_loaded_without_what_was_left_out(tmp_path):
    resumed = Resumed(time=START, step=20, outer_step=1, replicas=[0, 1], ignored=[])
    lines = continuing(tmp_path, 20, 'checkpoint.exclude_from_loading = ["dataloader"]', resumed)
    assert lines[1] == f"monarch-titan train {tmp_path}/config.toml"


def test_the_suggested_command_names_a_folder_that_was_moved(tmp_path):
    lines = continuing(tmp_path / "two words", 20, 'dump_folder = "outputs/demo"')
    command = shlex.split(lines[1])
    assert command == [
        *("monarch-titan", "train", f"{tmp_path}/two words/config.toml"),
        f'dump_folder="{tmp_path}/two words"',
    ]
    assert gather(tmp_path / "two words" / "config.toml", command[3:]).plain() == {
        "dump_folder": f"{tmp_path}/two words"
    }


def test_no_command_is_suggested_for_what_only_a_python_program_can_start(tmp_path):
    lines = continuing(tmp_path, 40, "# Made in Python: ...")
    assert lines[0] == ("Saved at step 40. To resume, start the same Python program again, with more training.steps")
    assert not any("monarch-titan train" in line for line in lines)


@pytest.mark.parametrize(("config", "suggests"), [("", True), ("# Made in Python: ...", False)])
def test_version_in_the_configuration_is_no_sign_of_a_python_program(tmp_path, config, suggests):
    lines = continuing(tmp_path, 40, with_version(config))
    assert any("monarch-titan train" in line for line in lines) == suggests


def test_steps_that_were_set_aside_are_not_the_newest(tmp_path):
    for folder in ("checkpoint", "checkpoint_aside_1"):
        part = tmp_path / "replica_0" / folder / f"step-{80 if 'aside' in folder else 20}"
        part.mkdir(parents=True)
        seal(part)
    assert find_run(tmp_path).steps() == [20]


def test_report_reads_the_folder_of_a_run(tmp_path):
    (tmp_path / "events.jsonl").write_text("".join(to_json(event) + "\n" for event in run(FAILED)))
    out = io.StringIO()
    assert report(tmp_path, Console(file=out, width=80)) == 0
    assert "succeeded after 93.5 s" in out.getvalue()
    assert "\x1b" not in out.getvalue()


@pytest.mark.parametrize("content", [None, ""], ids=["no file", "empty file"])
def test_report_without_a_run_is_one_clear_line(tmp_path, capsys, content):
    if content is not None:
        (tmp_path / "events.jsonl").write_text(content)
    assert report(tmp_path, Console(file=io.StringIO(), width=80)) == 2
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    assert str(tmp_path / "events.jsonl") in error


def test_models_are_called_equal_only_after_the_controller_has_compared_them():
    def said(*events):
        summary = RunSummary()
        for event in events:
            summary(event)
        return equal_models(summary).plain

    assert said(*run(FAILED)).startswith("All 2 replicas ended with the same model")
    assert said(*run(end=dataclasses.replace(END, status="failed"))) == said(*run(end=None)) == ""
