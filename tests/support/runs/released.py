"""Jobs that a released commit has begun: ``run.toml``, its data, ``run`` after 8 steps, and ``losses.json``."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from monarch_titan.control.events import Resumed, Step
from tests.support.runs.harness import TrainingRun


def unpack(archive: Path, folder: Path) -> Path:
    """Extract an archive into a folder, and return that."""
    with tarfile.open(archive) as files:
        files.extractall(folder, filter="data")
    return folder


def assert_continues_with_its_losses(job: Path, *starts: int, options: Sequence[str] = ()) -> TrainingRun:
    """Train up to each of these steps, and return the last start.

    Each replica loads its step 8, and has the losses that the commit itself gave in steps 9 to 24.
    """
    for steps in starts:
        with TrainingRun(job, f"training.steps={steps}", *options, config=job / "run.toml") as run:
            assert run.finish() == 0, run.terminal()
    assert_has_its_losses(run, job)
    return run


def assert_has_its_losses(run: TrainingRun, job: Path) -> None:
    assert [(event.step, event.replicas) for event in run.events(Resumed)][:1] == [(8, [0, 1])]
    for replica, expected in enumerate(json.loads((job / "losses.json").read_text())):
        losses = [event.loss for event in run.events(Step) if event.replica == replica and event.step > 8]
        assert losses == pytest.approx(expected, abs=2e-4)  # other processors round differently
