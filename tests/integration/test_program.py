"""What a program has changed reaches ranks with sharded weights, and holds through an edit of its files and a kill."""

import json
import sys

import pytest

from monarch_titan.control.events import CodeWarning, ReplicaFailed, ReplicaFinished
from tests.support.runs.harness import PEER_WAITS, SMALL, TrainingRun

pytestmark = [pytest.mark.integration, pytest.mark.ci]

PROGRAM = """
import json, os, pathlib, sys
import monarch_titan as mt
import torch
from torchtitan.models.llama3.model import Llama3TransformerBlock as Block
import knobs

plain = Block.forward
calls = []


def counted(self, *arguments, **keywords):
    calls.append(1)
    return plain(self, *arguments, **keywords)


class Look(mt.Callback):
    def on_begin(self):
        self.steps = []
        self.shard = torch.arange(4.0) + self.trainer.context.rank

    def on_step(self):
        self.steps.append(self.trainer.step)
        if self.trainer.step == 2:
            os.system("sed -i s/first/edited/ late.py")  # the user's editor
        if self.trainer.step == 6:
            self.row().zero_()

    def row(self):
        return self.trainer.model_parts[0].tok_embeddings.weight.data.to_local()[-1]  # no text has its token

    def on_end(self):
        import late

        compiler = sys.modules["torch._dynamo.config"]

        found = {
            "is_patched": bool(calls),
            "settings": [torch.get_float32_matmul_precision(), compiler.recompile_limit],
            "values": [knobs.SCALE, late.VALUE],
            "steps": self.steps,
            "row": self.row().abs().max().item(),
        }
        pathlib.Path(f"found-{self.trainer.context.replica}-{self.trainer.context.rank}").write_text(json.dumps(found))

    def state_dict(self):
        return {"steps": self.steps, "shard": self.shard}

    def load_state_dict(self, state):
        self.steps = state["steps"]
        self.shard.copy_(state["shard"])


Block.forward = counted
knobs.SCALE = 3
torch.set_float32_matmul_precision("high")
torch._dynamo.config.recompile_limit = 77
config = mt.load(*sys.argv[1:])
config.monarch.callbacks = [Look()]
mt.train(config)
"""

OPTIONS = (
    "dump_folder=run",
    "checkpoint.enable=true",
    "monarch.num_replicas=2",
    "monarch.missed_steps=make_up",
    "fault_tolerance.sync_steps=4",
    "lr_scheduler.total_steps=20",
    PEER_WAITS,
)


def test_program_trains_as_it_is_written(tmp_path):
    for name, text in {"own_program": PROGRAM, "knobs": "SCALE = 1", "late": "VALUE = 'first'"}.items():
        (tmp_path / f"{name}.py").write_text(text)
    program = [sys.executable, "-m", "own_program", str(SMALL), *OPTIONS]
    kill = "monarch.faults.schedule=['SIGKILL replica 1 rank 1 at step 5']"
    with TrainingRun(tmp_path, command=[*program, "monarch.procs_per_host=2", "training.steps=12", kill]) as run:
        assert run.finish() == 0, run.terminal()
    assert len(run.events(ReplicaFailed)) == 1 and not run.events(CodeWarning)
    expected = {
        "is_patched": True,
        "settings": ["high", 77],
        "values": [3, "first"],
        "steps": [*range(1, run.events(ReplicaFinished)[0].step + 1)],
        "row": 0,
    }
    assert [json.loads(each.read_text()) for each in tmp_path.glob("found-*")] == [expected] * 4

    with TrainingRun(tmp_path, command=[*program, "monarch.procs_per_host=1", "training.steps=16"]) as run:
        assert run.finish() == 1
    assert "Look.state_dict has other tensors on each" in " ".join(run.terminal().split())
