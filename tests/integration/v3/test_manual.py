"""What the manual shows does what it says there, with the examples for TorchTitan 0.3 that it links to."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from monarch_titan.control.events import Metrics, ReplicaFailed, Step, Validation
from tests.support import ROOT
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun

pytestmark = pytest.mark.integration

PROGRAMS = ROOT / "tests/support/programs"
SMALL = (
    "training.seq_len=32",
    "training.local_batch_size=1",
    "hf_assets_path=byte_tokenizer",
    "checkpoint.enable=true",
)


def _code(page: str, language: str, heading: str = "") -> str:
    """The first example in this language below a heading."""
    _, _, text = (ROOT / "docs/reference" / page).read_text().partition(heading or "# ")
    found = re.search(rf"```{language}\n(.*?)```", text, re.DOTALL)
    assert found is not None
    return found[1]


def test_trainer_of_the_manual_trains_and_torch_reads_its_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "my_trainer.py").write_text((PROGRAMS / "released_trainer.py").read_text())
    (tmp_path / "my_callbacks.py").write_text(_code("your_code.md", "python", "## Callbacks"))
    section = _code("your_code.md", "toml", "## Callbacks").replace("[monarch]\n", "")  # the file ends with it
    (tmp_path / "my.toml").write_text((PROGRAMS / "released_trainer.toml").read_text() + section)
    options = (
        "training.steps=4",
        "monarch.num_replicas=2",
        "fault_tolerance.sync_steps=2",
        "checkpoint.enable=true",
        "checkpoint.last_save_model_only=true",
        *("validator.enable=true", "validator.freq=2", "validator.steps=1", "validator.dataloader.dataset=local_text"),
        f"validator.dataloader.dataset_path={ROOT / 'docs/reference'}",
        "monarch.shard_validation=true",
    )
    with TrainingRun(tmp_path, *options, *SMALL, config=tmp_path / "my.toml") as run:
        assert run.finish() == 0, run.terminal()
        assert {event.step for event in run.events(Metrics)} == {1, 2, 3, 4}
        assert all(event.values.get("hours", 1) > 0 for event in run.events(Metrics))
        assert any("hours" in event.values for event in run.events(Metrics))
        assert any("best" in event.values for event in run.events(Metrics)), "the callback was shown a validation"
        assert run.events(Step)
        validated = {event.loss for event in run.events(Validation) if event.step == 4}
        assert len(validated) == 2, "the same parameters, and each replica's own share of the data"
        assert {event.loss_tokens for event in run.events(Validation)} == {run.events(Step)[0].loss_tokens} != {0}
    monkeypatch.chdir(tmp_path)
    plain = _code("checkpoints.md", "python", "## In plain PyTorch")
    names: dict[str, Any] = {}
    exec(plain.replace("outputs/replica_0/model/step-1000", "run/replica_0/model/step-4"), names)
    assert names["weights"]["layers.0.attention.wo.weight"].shape == (256, 256)


def test_parts_of_the_manual_train_and_the_second_model_survives_its_replica(tmp_path: Path) -> None:
    released = [(PROGRAMS / f"released_{name}.py").read_text() for name in ("parts", "average")]
    (tmp_path / "my_parts.py").write_text("\n".join([*released, _code("your_code.md", "python", "### Recovery")]))
    (tmp_path / "my.toml").write_text((PROGRAMS / "released_parts.toml").read_text())
    rows = ({"question": f"What is {number} and {number}?", "answer": f"{2 * number}."} for number in range(300))
    (tmp_path / "questions.jsonl").write_text("\n".join(map(json.dumps, rows)))
    options = (
        "monarch.num_replicas=2",
        "training.steps=20",
        "fault_tolerance.sync_steps=4",
        "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 10']",
        PEER_WAITS,
        NO_COPIES,
        f"dataloader.dataset_path={tmp_path / 'questions.jsonl'}",
    )
    with TrainingRun(tmp_path, *options, *SMALL, config=tmp_path / "my.toml") as run:
        assert run.finish() == 0, run.terminal()
        assert [failure.replica for failure in run.events(ReplicaFailed)] == [1]
        far = {(event.step, event.replica): event.values["from_average"] for event in run.events(Metrics)}
        assert set(far) == {(step, replica) for step in (4, 8, 12, 16, 20) for replica in (0, 1)}
        for step in (8, 12, 16, 20):
            assert far[step, 0] == pytest.approx(far[step, 1]) != 0
