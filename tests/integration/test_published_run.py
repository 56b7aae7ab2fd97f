"""A published model goes through a run and comes back."""

import json
import sys

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.control.events import ReplicaFailed, RowsLeftOut, Step
from monarch_titan.errors import ConfigError
from monarch_titan.titan.checks.weight_checks import check_resumed
from tests.support.published import reference_logits, save_model, titan_logits, titan_model, turns
from tests.support.runs.harness import PEER_WAITS, TrainingRun

pytestmark = pytest.mark.integration


def published_run(folder, name, *overrides):
    save_model(folder / "source", name)
    (folder / "text.txt").write_text("The quick brown fox jumps over the lazy dog. " * 500)
    train = (sys.executable, "-m", "monarch_titan", "train", "--model", "source", "--data", "text.txt")
    small = ("dump_folder=run", "training.seq_len=48", "training.local_batch_size=1")
    return TrainingRun(folder, command=(*train, *small, *overrides))


@pytest.mark.ci
def test_chats_with_lora_from_one_command(tmp_path):
    chats = [{"messages": turns(f"{n:03}?", f"It is {n:03}.", "Sure?", "Yes.", system="Hi")} for n in range(400)]
    chats[7] = {"messages": turns("No answer?")}
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
    options = ("dataloader.dataset_path=chats.jsonl", "torchtitan.lora.rank=4", "training.seq_len=96", PEER_WAITS)
    options += ("monarch.num_replicas=2", "training.steps=30", "fault_tolerance.sync_steps=10")
    options += ("monarch.faults.schedule=['SIGKILL replica 1 at step 13']", "dataloader.shuffle=false")
    with published_run(tmp_path, "llama_tied", *options) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.replica for event in run.events(ReplicaFailed)] == [1] and run.verdict().healthy
    assert "1 of the first 400 rows are skipped" in run.terminal()
    assert [["line 8 " in why for why in event.why] for event in run.events(RowsLeftOut)] == [[True]]
    first_steps = {event.replica: event.loss_tokens for event in run.events(Step) if event.step == 1}
    assert first_steps == dict.fromkeys((0, 1), 2 * len("\u00bbIt is 000.\n\u00bbYes.\n".encode()))
    trained = titan_logits(titan_model(load(run.folder / "config.toml"), run.folder / "replica_1/checkpoint/step-30"))
    assert main(["export", str(run.folder), "-o", str(tmp_path / "again")]) == 0
    for folder in (run.folder / "replica_0/model/step-30", tmp_path / "again"):
        assert (reference_logits(folder) - trained).abs().max() < 1e-4
    assert (reference_logits(tmp_path / "source") - trained).abs().max() > 0.1
    last = run.folder / "replica_0/checkpoint/step-30"
    check_resumed(load(run.folder / "config.toml"), last)
    for other in ("rank=0", "rank=8", "targets=[wo]"):
        with pytest.raises(ConfigError, match="must be that of the checkpoint"):
            check_resumed(load(run.folder / "config.toml", f"torchtitan.lora.{other}"), last)
