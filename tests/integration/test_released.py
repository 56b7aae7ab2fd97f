"""Run folders of earlier releases, with their checkpoints, configuration and events, are reported and continue."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.events import (
    CheckpointUploaded,
    DataEnded,
    OuterStep,
    ReplicaFailed,
    Resumed,
    RunFinished,
    RunStarted,
    Step,
)
from monarch_titan.titan import installed, moved_names
from tests.support import RELEASED_RUNS, python_with, s3
from tests.support.runs.harness import NO_COPIES, TrainingRun
from tests.support.runs.released import assert_continues_with_its_losses, assert_has_its_losses, unpack

pytestmark = pytest.mark.integration

RELEASED = ["released_run.tar.xz", "released_run_2.tar.xz", "released_run_3.tar.xz"]
"""Written by commits 3c8985f, f89a996 and 84bb2be. The second exchanges FP8 between replicas, with error feedback. The
third has two ranks per replica, copies in host memory and healing within a window."""

ARCHIVES = RELEASED_RUNS[installed.weights_layout()]
JOBS = {
    "1baaa91d": ARCHIVES / "released_format_3_jobs.tar.xz",
    "11c887a7": ARCHIVES / "released_format_4_jobs.tar.xz",
    "5b9aeb1b": ARCHIVES / "released_0.5.0_jobs.tar.xz",
    "267767a0": ARCHIVES / "released_0.6.0_jobs.tar.xz",
    "67ffcbf3": RELEASED_RUNS[moved_names.release().minor] / "released_0.7.0_jobs.tar.xz",
}
"""Commit -> the jobs that it wrote on this TorchTitan, or else on 0.4. The files' times keep their order."""


@pytest.mark.parametrize(
    ("saved_on", "name"),
    [*((3, name) for name in RELEASED), pytest.param(4, RELEASED[0], marks=pytest.mark.since(4, "a run of 0.4"))],
)
def test_released_run_is_reported_and_continues(
    saved_on: int, name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Two replicas, of which each has taken eight steps and two outer steps."""
    unpack(RELEASED_RUNS[saved_on] / name, tmp_path)
    (tmp_path / "released").rename(tmp_path / "run")
    assert main(["report", str(tmp_path / "run")]) == 0
    assert "step 8 of 8, loss 5." in capsys.readouterr().out
    with TrainingRun(tmp_path, "training.steps=16", config=tmp_path / "run" / "config.toml") as run:
        assert run.finish() == 0, run.terminal()
        assert [event.step for event in run.events(Resumed)] == [8]
        assert [event.step for event in run.events(Step) if event.replica == 0] == list(range(1, 17))
        assert run.committed() == {0: [1, 2, 3, 4], 1: [1, 2, 3, 4]}
        assert len([event for event in run.events(OuterStep) if event.participants == 2]) == 8
        assert [event.status for event in run.events(RunFinished)] == ["succeeded", "succeeded"]
        written = (run.folder / "config.toml").read_text()
        assert "compare_replicas" in written and "check_replicas" not in written
        assert ("between_replicas = true" in written) == (name == RELEASED[1])


@pytest.mark.parametrize("commit", ["3c8985f", "f89a996", "84bb2be"])
def test_run_without_a_ramp_gives_the_losses_of_the_commit_that_began_it(commit: str, tmp_path: Path) -> None:
    """That commit has trained 8 steps of ``run.toml``, and then given ``losses.json`` in the next 16.

    The tokenizer has a truncation and a BOS token, and the data a card and a test split. The file sets no momentum, so
    today's default would ramp it, which only 84bb2be did.
    """
    job = unpack(RELEASED_RUNS[3] / "released_jobs.tar.xz", tmp_path) / commit
    ramp = f"fault_tolerance.outer_optimizer.ramp_momentum={commit == '84bb2be'}".lower()
    assert_continues_with_its_losses(job, 16, 24, options=[ramp])  # the second start finds only files of this version


@pytest.mark.parametrize("name", ["between_replicas", "fsdp"])
@pytest.mark.ci(case="between")
def test_float8_job_of_d2270ae_is_reported_and_keeps_its_losses(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Checkpoints of format 2. Two replicas exchange FP8 with error feedback; ``fsdp`` also has FP8 within each.

    Losses change by 3e-3 or more without error feedback, and by 7e-4 without the FP8 reduce-scatter.
    """
    job = unpack(ARCHIVES / "released_float8_jobs.tar.xz", tmp_path) / name
    assert main(["report", str(job / "run")]) == 0
    assert "step 8 of 8, loss " in capsys.readouterr().out
    assert_continues_with_its_losses(job, 24)


@pytest.mark.parametrize("commit", JOBS)
@pytest.mark.ci(case="67ffcbf3")  # format 4
def test_chats_are_reported_and_keep_their_losses(
    commit: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Two replicas of two ranks train with LoRA. Some chats have a system message or two answers, or are too long."""
    job = unpack(JOBS[commit], tmp_path) / "chats"
    with contextlib.chdir(job):
        assert main(["export", "run", "-o", "exported"]) == 0
    assert main(["report", str(job / "run")]) == 0
    assert "step 8 of 8, loss " in capsys.readouterr().out
    assert_continues_with_its_losses(job, 24)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[s3.Server]:
    with s3.serving(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.mark.parametrize(("commit", "with_folder"), [("1baaa91d", False), ("11c887a7", False), ("1baaa91d", True)])
@pytest.mark.ci(case="11c887a7")  # layout 2
def test_bucket_keeps_its_losses_and_its_step(
    commit: str,
    with_folder: bool,
    tmp_path: Path,
    server: s3.Server,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The job's ``objects`` are those of its bucket.

    Its ``own_code.py`` has a trainer, a callback and an object in ``checkpointer.states``. The learning rate depends on
    the state of each.
    """
    job = unpack(JOBS[commit], tmp_path) / "bucket"
    objects = job / "objects"
    url = "s3://runs/released"  # as in its run.toml
    if with_folder:
        assert main(["report", str(job / "run")]) == 0
        assert "step 8 of 8, loss " in capsys.readouterr().out
    else:
        shutil.rmtree(job / "run")
    if earlier := server.files.find(url):  # of another case
        server.files.rm(earlier)
    for file in filter(Path.is_file, objects.rglob("*")):  # a new server fails parallel uploads
        server.files.pipe_file(f"{url}/{file.relative_to(objects)}", file.read_bytes())
    released = server.files.cat([path for path in server.files.find(url) if "/step-8." in path])
    run = assert_continues_with_its_losses(job, 24)
    assert run.events(CheckpointUploaded)[-1].step == 24
    assert server.files.cat(list(released)) == released != {}


@pytest.mark.parametrize("commit", ["267767a0", "67ffcbf3"])
def test_stream_whose_readers_do_not_divide_its_files_keeps_its_losses(commit: str, tmp_path: Path, monkeypatch):
    """Two replicas read three files of C4's layout. datasets 4 has saved their positions."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert_continues_with_its_losses(unpack(JOBS[commit], tmp_path) / "streamed", 16, 24)


def test_one_pass_keeps_its_losses_until_its_data_ends(tmp_path: Path) -> None:
    """Two replicas of two ranks read one file. The ranks' shares end between the steps 13 and 21."""
    run = assert_continues_with_its_losses(unpack(JOBS["67ffcbf3"], tmp_path) / "one_pass", 24)
    assert {event.replica for event in run.events(DataEnded)} == {0, 1}


@pytest.mark.since(5, "it moves a run to 0.5")
def test_run_of_0_4_moves_on_and_back_with_its_losses(tmp_path: Path) -> None:
    python = python_with(4)
    job = unpack(RELEASED_RUNS[4] / "released_0.6.0_jobs.tar.xz", tmp_path) / "chats"
    here = "dump_folder=run", "dataloader.dataset_path=data", "hf_assets_path=tokenizer"
    with TrainingRun(job, *here, "training.steps=16", config=job / "run/config.toml") as run:
        assert run.finish() == 0, run.terminal()
    back = [python, "-m", "monarch_titan", "train", "run/config-0.4.toml", *here, "training.steps=24"]
    with TrainingRun(job, command=back) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.versions["torchtitan"] for event in run.events(RunStarted)] == ["0.4.0", "0.5.0", "0.4.0"]
    assert_has_its_losses(run, job)


@pytest.mark.since(4, "it moves a run to 0.4 or later")
def test_stream_of_0_3_continues_with_its_current_document_also_after_a_kill(tmp_path: Path) -> None:
    """Each document begins with its number. The replicas take turns, and each has trained 8 steps of 64 tokens."""
    job = unpack(RELEASED_RUNS[3] / "released_0.6.0_jobs.tar.xz", tmp_path) / "streamed"
    files = sorted(job.glob("c4/en/*"))
    texts = [json.loads(line)["text"] for file in files for line in file.read_text().splitlines()]
    model = "torchtitan.module=tests.support.runs.own_engine", "torchtitan.config=noting_batches"
    options = "training.steps=16", "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 10']", NO_COPIES
    with TrainingRun(job, *model, *options, config=job / "run.toml", environment={"HF_HUB_OFFLINE": "1"}) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    for replica in (0, 1):
        shard = "".join(f"^{text}" for text in texts[replica::2])
        read = "".join(dict.fromkeys((job / f"run/replica_{replica}/batches").read_text().splitlines()))
        assert len(read) >= 4 * 64 and shard[shard.rindex("^", 0, 8 * 64) :].startswith(read)
