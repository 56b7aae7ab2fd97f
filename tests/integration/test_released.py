"""Run folders of earlier releases, with their checkpoints, configuration and events, are reported and continue."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from monarch_titan.cli import main
from monarch_titan.control.events import CheckpointUploaded, OuterStep, Resumed, RunFinished, Step
from monarch_titan.titan import installed
from tests.support import RELEASED_RUNS, s3
from tests.support.runs.harness import TrainingRun
from tests.support.runs.released import assert_continues_with_its_losses, unpack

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
}
"""Commit -> the jobs that it wrote on TorchTitan 0.3, or else on 0.4. The files' times keep their order."""


@pytest.mark.parametrize("name", RELEASED)
def test_released_run_is_reported_and_continues(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Two replicas, of which each has taken eight steps and two outer steps."""
    unpack(RELEASED_RUNS[3] / name, tmp_path)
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
@pytest.mark.ci(3, case="3c8985f")
def test_same_command_gives_the_losses_of_the_commit_that_began_the_run(commit: str, tmp_path: Path) -> None:
    """That commit has trained 8 steps of ``run.toml``, and then given ``losses.json`` in the next 16.

    The file sets no momentum. The tokenizer has a truncation and a BOS token, and the data a card and a test split.
    """
    job = unpack(RELEASED_RUNS[3] / "released_jobs.tar.xz", tmp_path) / commit
    assert_continues_with_its_losses(job, 16, 24)  # the second start finds only files of this version


@pytest.mark.parametrize("name", ["between_replicas", "fsdp"])
def test_float8_job_of_d2270ae_is_reported_and_keeps_its_losses(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Checkpoints of format 2. Two replicas exchange FP8 with error feedback; ``fsdp`` also has FP8 within each.

    Losses change by 3e-3 or more without error feedback, and by 7e-4 without the FP8 reduce-scatter.
    """
    job = unpack(RELEASED_RUNS[3] / "released_float8_jobs.tar.xz", tmp_path) / name
    assert main(["report", str(job / "run")]) == 0
    assert "step 8 of 8, loss " in capsys.readouterr().out
    assert_continues_with_its_losses(job, 24)


@pytest.mark.parametrize("commit", JOBS)
@pytest.mark.both_versions
@pytest.mark.ci(4, case="1baaa91d")  # format 3
@pytest.mark.ci(4, case="267767a0")  # format 4
def test_chats_are_reported_and_keep_their_losses(
    commit: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Two replicas of two ranks train with LoRA. Some chats have a system message or two answers, or are too long."""
    job = unpack(JOBS[commit], tmp_path) / "chats"
    assert main(["report", str(job / "run")]) == 0
    assert "step 8 of 8, loss " in capsys.readouterr().out
    assert_continues_with_its_losses(job, 24)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[s3.Server]:
    with s3.serving(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.mark.parametrize("commit", JOBS)
@pytest.mark.parametrize("with_folder", [False, True], ids=["alone", "with_folder"])
@pytest.mark.both_versions
@pytest.mark.ci(4, case="alone-1baaa91d")  # layout 1
@pytest.mark.ci(4, case="alone-11c887a7")  # layout 2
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


@pytest.mark.both_versions
@pytest.mark.ci(5)
def test_stream_whose_readers_do_not_divide_its_files_keeps_its_losses(tmp_path: Path, monkeypatch) -> None:
    """Two replicas read three files of C4's layout. datasets 4 has saved their positions."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert_continues_with_its_losses(unpack(JOBS["267767a0"], tmp_path) / "streamed", 16, 24)
