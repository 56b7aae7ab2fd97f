"""The manual's three callbacks train through a kill, and resume on other ranks."""

import re

import pytest
import torch
import torch.distributed.checkpoint as dcp

from monarch_titan.control.events import CodeWarning, Metrics, ReplicaFailed
from monarch_titan.titan.saving.plain_step import StepEntries
from tests.support import ROOT
from tests.support.runs.harness import PEER_WAITS, TrainingRun

pytestmark = [pytest.mark.integration, pytest.mark.ci]

BREAKPOINT = """
class Stop(mt.Callback):
    def on_end(self):
        breakpoint()
"""
OPTIONS = (
    "monarch.callbacks=[my_callbacks.Evaluate,my_callbacks.Sample,my_callbacks.Stop]",
    "monarch.callback_options={Sample:{every:4,tokens:2},Evaluate:{decay:0.5}}",
    "fault_tolerance.sync_steps=2",
    "checkpoint.enable=true",
    "checkpoint.interval=2",
    "checkpoint.keep_latest_k=0",
    "lr_scheduler.total_steps=20",
    "optimizer.lr=0.01",
)


def saved(run, step, key):
    """Return a whole tensor of a checkpoint, as torch reads it."""
    folder = run.folder / f"replica_0/checkpoint/step-{step}"
    (name,) = (each for each in StepEntries(folder).keys() if re.fullmatch(key, each))  # noqa: SIM118 (no dict)
    state = {name: torch.empty(dcp.FileSystemReader(folder).read_metadata().state_dict_metadata[name].size)}
    dcp.load(state, checkpoint_id=folder, no_dist=True)
    return state[name]


@pytest.mark.filterwarnings("ignore::UserWarning")  # about loading in a single process
def test_examples_survive_a_kill_and_a_resume_on_other_ranks(tmp_path):
    examples = (ROOT / "docs/examples/my_callbacks.py").read_text(encoding="utf-8")
    (tmp_path / "my_callbacks.py").write_text(examples + BREAKPOINT)

    kill = "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 3']"
    with TrainingRun(tmp_path, *OPTIONS, "monarch.num_replicas=2", PEER_WAITS, kill, "training.steps=6") as run:
        assert run.finish() == 0, run.terminal()
        assert [failure.replica for failure in run.events(ReplicaFailed)] == [1]
        logged = [(event.step, *each, event.replica) for event in run.events(Metrics) for each in event.values.items()]
        last = {(name, replica): value for step, name, value, replica in logged if step == 6}
        assert last["loss_of_average", 0] == last["loss_of_average", 1] != last["loss_of_model", 0]
        assert last["loss_of_model", 0] == last["loss_of_model", 1]

    anew = "checkpoint.exclude_from_loading=[dataloader]"
    ranks = ("monarch.num_replicas=1", "monarch.procs_per_host=2")
    with TrainingRun(tmp_path, *OPTIONS, *ranks, anew, "training.steps=8") as run:
        assert run.finish() == 0, run.terminal()
        assert len(run.events(ReplicaFailed)) == 1, "that of the first start"
        (warning,) = {event.reason for event in run.events(CodeWarning)}
        assert re.match(r"breakpoint\(\) at my_callbacks.py:\d+ is skipped.*torchrun", warning)

    expected = saved(run, 2, "norm.weight")
    for step in (4, 6, 8):
        expected = expected.lerp(saved(run, step, "norm.weight"), 0.5)
    torch.testing.assert_close(saved(run, 8, "average.norm.weight"), expected)
    assert not torch.allclose(expected, saved(run, 8, "norm.weight"))
    samples = re.findall(r"sample at step (\d+): .*Once upon a time", (run.folder / "replica_0/rank_0.log").read_text())
    assert samples == ["4", "8"]
