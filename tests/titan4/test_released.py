"""Run folders of released commits are reported and continue, also on another release of TorchTitan."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from monarch_titan.checkpoints.folder.files import read_options, write_options
from monarch_titan.cli import main
from monarch_titan.config.loader import load
from monarch_titan.config.writer import load_for_export, to_toml
from monarch_titan.control.events import ReplicaFailed, Resumed, RunFinished, RunStarted, Step
from monarch_titan.errors import ConfigError
from monarch_titan.resume.checks import changed_options
from monarch_titan.titan import moves
from monarch_titan.titan.saving.checkpoint_reader import VERSION
from tests.support import RELEASED_RUNS
from tests.support.runs.harness import NO_COPIES, TrainingRun
from tests.support.runs.released import assert_continues_with_its_losses, assert_has_its_losses, unpack


@pytest.mark.usefixtures("warm_process")
def test_released_run_is_reported_and_continues(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Two replicas of two ranks after eight steps and two outer steps, with the default recovery."""
    unpack(RELEASED_RUNS[4] / "released_run.tar.xz", tmp_path)
    folder = (tmp_path / "released").rename(tmp_path / "run")
    assert main(["report", str(folder)]) == 0
    assert "step 8 of 8, loss 5." in capsys.readouterr().out
    with TrainingRun(tmp_path, "training.steps=16", config=folder / "config.toml") as run:
        assert run.finish() == 0, run.terminal()
        assert [(event.step, event.replicas, event.ignored) for event in run.events(Resumed)] == [(8, [0, 1], [])]
        assert [event.step for event in run.events(Step) if event.replica == 0] == list(range(1, 17))
        assert run.committed() == {0: [1, 2, 3, 4], 1: [1, 2, 3, 4]}
        assert [event.status for event in run.events(RunFinished)] == ["succeeded", "succeeded"]


@pytest.mark.usefixtures("warm_process")
@pytest.mark.parametrize("name", ["between_replicas", "fsdp"])
@pytest.mark.ci(4, case="between")
def test_float8_job_of_d2270ae_is_reported_and_keeps_its_losses(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The jobs of ``tests/integration/test_released.py``, as that commit ran them on TorchTitan 0.4."""
    job = unpack(RELEASED_RUNS[4] / "released_float8_jobs.tar.xz", tmp_path) / name
    assert main(["report", str(job / "run")]) == 0
    assert "step 8 of 8, loss " in capsys.readouterr().out
    assert_continues_with_its_losses(job, 24)


@pytest.mark.usefixtures("warm_process")
@pytest.mark.ci(5)
@pytest.mark.skipif(not moves.since(5), reason="needs TorchTitan 0.5")
def test_run_of_0_4_moves_on_and_back_with_its_losses(tmp_path: Path) -> None:
    if not (python := os.environ.get("MONARCH_TITAN_PYTHON4")):
        pytest.skip("MONARCH_TITAN_PYTHON4 must name a Python with TorchTitan 0.4")
    job = unpack(RELEASED_RUNS[4] / "released_0.6.0_jobs.tar.xz", tmp_path) / "chats"
    here = "dump_folder=run", "dataloader.dataset_path=data", "hf_assets_path=tokenizer"
    with TrainingRun(job, *here, "training.steps=16", config=job / "run/config.toml") as run:
        assert run.finish() == 0, run.terminal()
    back = [python, "-m", "monarch_titan", "train", "run/config-0.4.toml", *here, "training.steps=24"]
    with TrainingRun(job, command=back) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.versions["torchtitan"] for event in run.events(RunStarted)] == ["0.4.0", "0.5.0", "0.4.0"]
    assert_has_its_losses(run, job)


@pytest.mark.usefixtures("warm_process")
@pytest.mark.ci(5)
def test_stream_of_0_3_continues_with_its_next_documents_also_after_a_kill(tmp_path: Path) -> None:
    """Each document begins with its number. The replicas take turns, and each has trained 8 steps of 64 tokens."""
    job = unpack(RELEASED_RUNS[3] / "released_0.6.0_jobs.tar.xz", tmp_path) / "streamed"
    files = sorted(job.glob("c4/en/*"))
    texts = [json.loads(line)["text"] for file in files for line in file.read_text().splitlines()]
    model = "torchtitan.module=tests.titan4.tiny", "torchtitan.config=noting_batches"
    options = "training.steps=16", "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 10']", NO_COPIES
    with TrainingRun(job, *model, *options, config=job / "run.toml", environment={"HF_HUB_OFFLINE": "1"}) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.replica for event in run.events(ReplicaFailed)] == [1]
    for replica in (0, 1):
        shard = "".join(f"^{text}" for text in texts[replica::2])
        read = "".join(dict.fromkeys((job / f"run/replica_{replica}/batches").read_text().splitlines()))
        assert len(read) >= 4 * 64 and shard[shard.index("^", 8 * 64) :].startswith(read)


@pytest.mark.ci(4, 5)
@pytest.mark.parametrize("saved_on", [3, 4])
@pytest.mark.parametrize("option", ["", "optimizer.lr=0.5", "training.mixed_precision_reduce=bfloat16"])
def test_another_torchtitan_alone_does_not_make_a_start_an_experiment(
    tmp_path: Path, saved_on: int, option: str
) -> None:
    """An experiment may not take over the bucket of its run."""
    job = unpack(RELEASED_RUNS[saved_on] / "released_0.6.0_jobs.tar.xz", tmp_path) / "chats"
    step = job / "run/replica_0/checkpoint/step-8"
    (file := step / "config.toml").write_text(file.read_text().replace("tests.integration.tiny", "tests.titan4.tiny"))
    point = SimpleNamespace(step_dir=step, options=read_options(step))
    changed = changed_options(point, to_toml(load(file, *option.split())))
    assert len(changed) == len(option.split()), changed


def test_export_of_a_later_releases_step_names_that_release(tmp_path: Path) -> None:
    job = unpack(RELEASED_RUNS[4] / "released_0.6.0_jobs.tar.xz", tmp_path) / "chats"
    step = job / "run/replica_0/checkpoint/step-8"
    write_options(step, read_options(step) | {VERSION: 99})
    (file := step / "config.toml").write_text(f"option_of_a_later_release = 1\n{file.read_text()}")
    with pytest.raises(ConfigError, match=r"torchtitan must be 0\.99 to export"):
        load_for_export(file, step)
