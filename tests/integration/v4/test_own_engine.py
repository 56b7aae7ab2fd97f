"""Trainers with an engine of their own, in real runs."""

from __future__ import annotations

import itertools
import zlib

import pytest

from monarch_titan.control.events import (
    Metrics,
    Resumed,
)
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from tests.support.runs.harness import TrainingRun
from tests.support.runs.outliers import write_squares
from tests.support.runs.own_engine import grain_loader

pytestmark = pytest.mark.integration

TOKENS = 32
"""Per rank and step."""


def kill_at(step: int) -> str:
    return f"monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step {step}']"


def test_own_trainer_with_grain_and_ema_heals_and_resumes_when_every_step_is_averaged(tmp_path):
    texts, file = write_squares(tmp_path, 500), tmp_path / "own.toml"
    file.write_text('[torchtitan]\nmodule = "tests.support.runs.own_engine"\nconfig = "own_trainer"\n')
    options = ("monarch.num_replicas=2", "monarch.min_replicas=2", "monarch.compare_replicas=outer_step")
    options += ("fault_tolerance.semi_sync_method=none", "training.steps=100")
    options += (f"training.seq_len={TOKENS}", "training.local_batch_size=1")
    with TrainingRun(tmp_path, *options, "enough=30", kill_at(7), config=file) as run:
        run.assert_ended_well(survivors=(0,))
    with TrainingRun(tmp_path, *options, "enough=35", config=file) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.step for event in run.events(Resumed)] == [31]
    logged = [{event.step: event.values for event in run.events(Metrics) if event.replica == each} for each in (0, 1)]
    for replica, steps in enumerate(logged):
        sizes = {"max_context_length": TOKENS, "num_tokens_per_microbatch": TOKENS}
        loader = grain_loader(str(texts)).build(dp_world_size=2, dp_rank=replica, tokenizer=ByteTokenizer(), **sizes)
        batches = [zlib.crc32(batch.labels.numpy()) for batch in itertools.islice(loader, 36)]
        assert len(steps) >= 34 and max(steps) == 36  # the kill may swallow a report
        for step, values in steps.items():
            expected = {"total": step * (step + 1) / 2, "updates": step, "batch": batches[step - 1]}
            assert values == expected | {"average": logged[0][step]["average"]}
