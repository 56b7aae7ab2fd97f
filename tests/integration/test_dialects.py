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


TRAINER = """
from dataclasses import dataclass

from torchtitan.trainer import Trainer

from monarch_titan.options.overlay import derive
from tests.support.titan import current_step, debug_config


class OwnTrainer(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        greeting: str = ""

    def train_step(self, data_iterator):
        print(f"own trainer says {self.config.greeting} at step {current_step(self)}", flush=True)
        super().train_step(data_iterator)


def own():
    return derive(debug_config(), OwnTrainer.Config)
"""


def test_trainer_of_another_model_runs_under_monarch(tmp_path: Path) -> None:
    """TorchTitan's Flux brings a trainer of its own, and so may anybody."""
    (tmp_path / "own_trainer.py").write_text(TRAINER)
    file = tmp_path / "own.toml"
    file.write_text(
        'greeting = "hello"\nhf_assets_path = "byte_tokenizer"\n[torchtitan]\nmodule = "own_trainer"\nconfig = "own"\n'
        '[dataloader]\ndataset = "local_text"\n[fault_tolerance]\nsync_steps = 4\n' + MONARCH
    )
    run = train(tmp_path, str(file), *SMALL)
    assert run.committed() == {0: [1, 2], 1: [1, 2]}
    assert "own trainer says hello at step 8" in (run.folder / "replica_1" / "rank_0.log").read_text()
