"""Short runs of old files and recipes."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.runs.harness import TrainingRun

SMALL = ["training.steps=8", "training.seq_len=32", "training.local_batch_size=1", "metrics.log_freq=1"]


def train(tmp_path: Path, config: str, *overrides: str) -> TrainingRun:
    """A run of ``monarch-titan train`` that has ended well."""
    command = [sys.executable, "-m", "monarch_titan", "train", config, f"dump_folder={tmp_path / 'run'}", *overrides]
    with TrainingRun(tmp_path, command=command) as run:
        assert run.finish() == 0, run.terminal()
        assert run.left_over() == []
    return run
