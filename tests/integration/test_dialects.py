"""Old files, recipes and trainers of other models train under Monarch, too."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import tomli

from monarch_titan.control.events import RunStarted
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

LEGACY = """
[model]
name = "llama3_ft"
flavor = "debugmodel"
hf_assets_path = "./tests/assets/tokenizer"

[optimizer]
lr = 8e-4

[training]
dataset = "c4_test"
steps = 100

[quantize.linear.float8]
filter_fqns = ["output"]

[fault_tolerance]
enable = true
semi_sync_method = "diloco"
sync_steps = 4
num_fragments = 2
process_group = "nccl"
"""
MONARCH = """
[monarch]
num_replicas = 2
procs_per_host = 1
"""
LOCAL = ["training.dataset=local_text", "model.hf_assets_path=byte_tokenizer"]


SMALL = ["training.steps=8", "training.seq_len=32", "training.local_batch_size=1", "metrics.log_freq=1"]


def train(tmp_path: Path, config: str, *overrides: str) -> TrainingRun:
    """A run of ``monarch-titan train`` that has ended well."""
    command = [sys.executable, "-m", "monarch_titan", "train", config, f"dump_folder={tmp_path / 'run'}", *overrides]
    with TrainingRun(tmp_path, command=command) as run:
        assert run.finish() == 0, run.terminal()
        assert run.left_over() == []
    return run


def test_legacy_file_and_a_monarch_section(tmp_path: Path) -> None:
    file = tmp_path / "old.toml"
    file.write_text(LEGACY + MONARCH)
    run = train(tmp_path, str(file), *SMALL, *LOCAL)
    (started,) = run.events(RunStarted)
    assert (started.num_replicas, started.method, started.sync_steps) == (2, "diloco", 4)
    assert run.committed() == {0: [1, 2, 3, 4, 5], 1: [1, 2, 3, 4, 5]}  # each half every 4 steps, and both at the end
    resolved = tomli.loads((run.folder / "config.toml").read_text())
    assert resolved["torchtitan"]["converters"]["float8_linear"] == {"filter_fqns": ["lm_head"], "enable": False}
