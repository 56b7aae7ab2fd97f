"""A job is one run in TensorBoard and W&B, whatever fails and however often it is started again."""

import json
import time
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest

from monarch_titan.control.events import (
    Metrics,
    OuterStep,
    Resumed,
    RunFinished,
    RunStarted,
    Step,
    Validation,
    to_json,
)
from monarch_titan.control.folder.event_log import ObserverWarning
from monarch_titan.monitor.trackers import LOSS, TrackerWriter
from monarch_titan.training.rank_adapter import RankAdapter
from tests.support.faulty_run import START, run_with_a_fault
from tests.support.outlier_run import left_out, undone, with_averaged_gradients
from tests.support.trackers import configured, curves

STAND_IN = """
import json, os

class Error(Exception):
    pass

def write(**what):
    with open(os.environ["CALLS"], "a") as file:
        print(json.dumps(what), file=file)

def teardown():
    pass

class Run:
    def log(self, data):
        write(log=data)

    def define_metric(self, name, step_metric=None):
        write(metric=name, over=step_metric)

    def alert(self, title, text, level):
        write(alert=[title, text, level])

    def finish(self, exit_code):
        write(finish=exit_code)

def init(mode=None, **named):
    assert os.environ["WANDB_INIT_TIMEOUT"] == "30" and os.environ["WANDB_FINISH_TIMEOUT"] == "5"
    if os.environ.get("REFUSES") == "all" or (mode is None and os.environ.get("REFUSES")):
        raise Error("No network.")
    write(init=named, mode=mode, origins=[name for name in os.environ if name.endswith("_FROM") and "WANDB" in name])
    return Run()
"""


def track(folder, events, **options):
    """What a run does: its events go to the file, and to the tracker. Returns its warnings."""
    warnings = []
    tracker = TrackerWriter(configured(**options), folder)
    with (folder / "events.jsonl").open("a") as file:
        for event in events:
            print(to_json(event), file=file, flush=True)
            try:
                tracker(event)
            except ObserverWarning as warning:
                warnings.append(str(warning))
    return warnings


def stopped():
    """The run, interrupted at step 30, before its fault."""
    for event in run_with_a_fault():
        if isinstance(event, Step) and event.step > 30:
            break
        if isinstance(event, RunStarted | Step | OuterStep):
            yield event
    yield RunFinished(time=START + 20, status="interrupted", seconds=20)


def gone_on(step, after=1000.0):
    """The run again, from a checkpoint of this step, without a fault."""
    for event in later(after):
        if isinstance(event, RunStarted | RunFinished) or (isinstance(event, Step | OuterStep) and event.step > step):
            yield replace(event, seen_batches=3 * [event.step]) if isinstance(event, OuterStep) else event
            if isinstance(event, Step) and event.replica == 2 and event.step > 30:
                yield replace(event, replica=1)
        if isinstance(event, RunStarted):
            yield Resumed(time=event.time, step=step, outer_step=step // 20, replicas=[0, 1, 2], ignored=[])


def later(seconds):
    return (replace(event, time=event.time + seconds) for event in run_with_a_fault())


@pytest.fixture
def wandb(tmp_path, monkeypatch):
    """Its stand-in; what was called, by name."""
    (tmp_path / "modules").mkdir()
    (tmp_path / "modules" / "wandb.py").write_text(STAND_IN)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "modules"))
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    monkeypatch.setenv("WANDB_FINISH_TIMEOUT", "5")
    for name in ("RUN_ID", "RUN_NAME", "NAME", "PROJECT", "RUN_GROUP", "RUN_TAGS", "DIR"):
        monkeypatch.delenv(f"WANDB_{name}", raising=False)

    def called(name):
        calls = map(json.loads, (tmp_path / "calls").read_text().splitlines())
        return [call[name] for call in calls if name in call]

    return called


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "run").mkdir()
    return tmp_path / "run"


def test_run_with_a_failure_is_one_curve(folder):
    track(folder, run_with_a_fault())
    found = curves(folder)
    loss = found["loss/train"]
    assert [point.step for point in loss] == sorted({point.step for point in loss})
    assert all(point.value == pytest.approx(9 - point.step / 10) for point in loss)
    assert loss[-1].step == 40 and loss[-1].wall_time == START + 22
    assert {name: points[-1].value for name, points in found.items()} == {
        "loss/train": 5,
        "optimizer/grad_norm": 2,
        "optimizer/lr": pytest.approx(0.04),
        "device/mfu_percent": 40,
        "device/memory_gib": 32,
        **{f"update_norm/replica_{replica}": 0.5 + replica for replica in range(3)},
        "tokens/committed": 100_000,  # less what replica 1 had trained since the first outer step, and missed
        "tokens/trained": 100_000,
        "tokens/committed_per_second": pytest.approx(100_000 / 24),
        "tokens/trained_per_second": 4000,
        "replicas/failures": 1,
        "replicas/recoveries": 1,
        "replicas/in_quorum": 3,
    }


def test_validation_and_numbers_of_ones_own_are_means_over_replicas_at_their_step(folder):
    started, *_ = run_with_a_fault(replicas=2)
    own = [Metrics(time=START + 5, replica=replica, step=7, values={"hours": replica}) for replica in range(2)]
    held_out = [
        Validation(time=START + 6 + step, replica=r, step=step, loss=step + r) for step in (7, 9) for r in (0, 1)
    ]
    track(folder, [started, *own, *held_out, RunFinished(time=START + 20, status="succeeded", seconds=5)])
    found = curves(folder)
    assert [(point.step, point.value) for point in found["hours"]] == [(7, 0.5)]
    assert [(point.step, point.value) for point in found["loss/validation"]] == [(7, 7.5), (9, 9.5)]


def test_run_that_was_stopped_goes_on_in_the_same_curve(folder):
    track(folder, stopped())
    track(folder, gone_on(20))
    track(folder, gone_on(40, after=2000.0))  # has nothing left to do
    found = curves(folder)
    steps = [point.step for point in found["loss/train"]]
    assert steps == sorted(set(steps)) and steps[-1] == 40
    assert [point.wall_time > START + 1000 for point in found["loss/train"]] == [step > 20 for step in steps]
    assert found["tokens/committed"][-1].value == 120_000


def test_curve_goes_on_once_the_disk_has_room(folder):
    (folder / "tb").write_text("in the way")

    def events():
        for event in run_with_a_fault():
            if isinstance(event, OuterStep) and event.outer_step == 1 and event.replica == 0:
                (folder / "tb").unlink()
            yield event

    (warning,) = track(folder, events())
    assert warning.startswith("TensorBoard gets no metrics while")
    steps = [point.step for point in curves(folder)["loss/train"]]
    assert 18 <= steps[0] <= 21 and steps[-1] == 40


def test_wandb_has_one_run_over_tokens_through_restarts(folder, wandb, monkeypatch):
    monkeypatch.setenv("WANDB_RUN_TAGS", "mine,first")
    track(folder, stopped(), tensorboard=False, wandb=True)
    track(folder, gone_on(20), tensorboard=False, wandb=True, replicas=True)
    first, second = wandb("init")
    assert first["id"] == second["id"] and first["resume"] == "allow"
    assert (first["name"], first["project"], first["tags"]) == ("run", "torchtitan", ["mine", "first"])
    assert (first["group"], second["group"]) == (None, "run")
    assert first["config"] == {"training": {"steps": 40}}
    assert dict(zip(wandb("metric"), wandb("over"), strict=True)) == {"tokens/trained": None, "*": "tokens/trained"}
    rows = [(row["step"], row["tokens/trained"]) for row in wandb("log")]
    again = next(place for place, (step, _) in enumerate(rows) if place and step < rows[place - 1][0])
    assert 60_000 <= rows[again][1] < rows[again - 1][1] <= 90_000, "it begins again at the checkpoint of step 20"
    for run in rows[:again], rows[again:]:
        assert [tokens for _, tokens in run] == sorted({tokens for _, tokens in run})
    assert rows[-1] == (40, 120_000)
    assert wandb("finish")[0] == 0
    assert not (folder / "tb").exists()


def test_without_a_network_wandb_writes_for_later(folder, wandb, monkeypatch):
    monkeypatch.setenv("REFUSES", "network")
    (warning,) = track(folder, run_with_a_fault(), tensorboard=False, wandb=True)
    assert wandb("mode") == ["offline"] and wandb("log")
    assert "No network." in warning and f"wandb sync {folder}/wandb" in warning


def test_wandb_that_fails_says_so_and_leaves_the_rest_alone(folder, wandb, monkeypatch):
    monkeypatch.setenv("REFUSES", "all")

    others = set(psutil.Process().children())

    def events():
        for event in run_with_a_fault():
            if isinstance(event, Step) and event.step == 30:
                wait_for_exits(set(psutil.Process().children()) - others)
                assert "No network." in (folder / "controller.log").read_text()
            yield event

    assert track(folder, events(), wandb=True) == ["W&B gets no more metrics: Error: No network."]
    assert curves(folder)["loss/train"][-1].step == 40


def wait_for_exits(children):
    deadline = time.monotonic() + 60
    while any(child.is_running() and child.status() != psutil.STATUS_ZOMBIE for child in children):
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_trainer_logs_numbers_of_its_own():

    told = []
    logger = SimpleNamespace(log=lambda values, step: told.append((values, step)))
    RankAdapter.log(SimpleNamespace(logger=logger, step=3), hours=0.5)
    assert told == [({"hours": 0.5}, 3)]


@pytest.mark.parametrize("run", [left_out, undone, with_averaged_gradients])
def test_discarded_window_leaves_tensorboard(tmp_path, run):
    track(tmp_path, [*run(), RunFinished(time=START + 70, status="succeeded", seconds=70.0)])
    found = curves(tmp_path)
    for name in (LOSS, "optimizer/grad_norm", "own"):
        assert [(each.step, each.value) for each in found[name]] == [(step, 3.0) for step in range(1, 41)]
    assert [(each.step, each.value) for each in found["loss/validation"]] == [(15, 3.0), (30, 3.0)]
    assert found["replicas/outliers"][-1].value > 0


@pytest.mark.parametrize("replicas", [True, False])
def test_replica_logs_by_itself_on_request_only(run, replicas):
    run.train("metrics.enable_tensorboard=true", f"monarch.tracker.replicas={replicas}", "training.steps=1")
    folders = {path.relative_to(run.folder).parts[0] for path in run.folder.rglob("events.out.*")}
    assert folders - {"tb"} == ({"replica_0", "replica_1"} if replicas else set())
