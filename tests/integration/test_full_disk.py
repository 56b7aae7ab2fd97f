"""A disk without room: what logs, traces and saves there does without, and replicas come back all the same."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest

from monarch_titan.control.events import OuterStep, ReplicaFailed, Step
from tests.support.runs.harness import TrainingRun, kill, samples

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a disk of its own"),
]

SIZE = 600
"""MiB: the last checkpoints of all replicas fit, which is all that has to."""


@pytest.fixture
def disk(tmp_path: Path) -> Generator[Path]:
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SIZE}m", "tmpfs", str(folder)], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", str(folder)], check=True)


def test_replica_that_dies_while_the_disk_is_full_heals(disk: Path, tmp_path: Path) -> None:
    """With everything on that writes: traces, TensorBoard, checkpoints, the logs of all ranks."""
    options = ("training.steps=60", "dataloader.batch_seconds=0.15", f"dataloader.record={tmp_path}")
    writing = ("metrics.enable_tensorboard=true", "checkpoint.interval=20", "checkpoint.keep_latest_k=2")
    with TrainingRun(disk, *options, *writing) as run:
        run.wait_for(Step, lambda event: event.step == 10)
        filler = disk / "filler"
        with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(2**20))
        kill(run.started(1).pids[0])
        # Its events are kept in memory now; the records of what was read lie elsewhere.
        run.wait_until(lambda: len(samples(tmp_path, 0)[0]) > 35, timeout=60)
        filler.unlink()
        assert run.finish() == 0, run.terminal()
        assert [event.replica for event in run.events(ReplicaFailed)] == [1]
        committed = [event for event in run.events(OuterStep) if event.committed and event.replica == 0]
        assert [event.outer_step for event in committed] == [1, 2, 3, 4, 5, 6]
        assert committed[-1].participants == 3
        assert run.left_over() == []
