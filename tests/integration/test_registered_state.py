"""State that a trainer registers once with TorchTitan's checkpointer, and frozen weights, survive every recovery."""

import json

import pytest

from monarch_titan.control.events import OuterStep, SourceUsed, Step
from tests.support.in_trainers.registered import NOTES
from tests.support.runs.harness import NO_COPIES, TrainingRun, load_checkpoint

pytestmark = pytest.mark.integration

DISTILLING = ("torchtitan.config=llama3_distilling", "monarch.recovery.backoff_seconds=0")
DISTILLING += ("monarch.callbacks=[tests.support.in_trainers.registered.Late]",)
TEACHING = ("torchtitan.config=llama3_frozen_embedding", "monarch.recovery.backoff_seconds=0")
TEACHING += ("monarch.callbacks=[tests.support.in_trainers.registered.Teaching]",)
LONG_WINDOW = ("monarch.num_replicas=2", "training.steps=10000", "fault_tolerance.sync_steps=5000")
LONG_WINDOW += ("dataloader.batch_seconds=0.1", "dataloader.shard=1", "dataloader.faults=['SIGKILL at batch 8']")


def recovered(folder):
    """Return the teacher's steps after each recovery, once it is known that a rank has had that very state."""
    notes = [json.loads(line) for line in (folder / NOTES).read_text().splitlines()]
    states = [values for kind, *values in notes if kind == "recovered"]
    assert states and all(["trained", *values] in notes for values in states)
    assert len({(rank, frozen) for _, rank, _, _, frozen in notes}) == len({rank for _, rank, *_ in notes})
    return [steps for rank, steps, *_ in states if rank == 0]


def sources(run):
    return [event.source for event in run.events(SourceUsed)]


def test_own_copy_and_checkpoint(tmp_path):
    options = ("monarch.num_replicas=1", "monarch.procs_per_host=2", "checkpoint.interval=10", "training.steps=20")
    faults = ("dataloader.shard=0", "dataloader.faults=['raise at batch 14', 'raise at batch 1', 'raise at batch 0']")
    with TrainingRun(tmp_path, *DISTILLING, *options, *faults, "monarch.recovery.copy_interval=4") as run:
        assert run.finish() == 0, run.terminal()
    assert sources(run) == ["own copy", "own copy", "checkpoint"] and recovered(tmp_path) == [13, 14, 10]
    assert len({(event.step, event.loss) for event in run.events(Step)}) == 20
    saved = load_checkpoint(run.folder / "replica_0/checkpoint/step-20")
    assert saved["ema.average"].any() and "tok_embeddings.weight" in saved
    assert [name for name in saved if name.startswith("replica.") and "tok_embeddings" in name] == []


@pytest.mark.parametrize(
    ("source", "option"),
    [("peer", NO_COPIES), ("peer's copy", "monarch.recovery.respawns=1")],
    ids=["snapshot", "copy"],
)
def test_peer_within_a_window(tmp_path, source, option):
    copies = ["monarch.recovery.copy_interval=2"] * (option != NO_COPIES)
    with TrainingRun(tmp_path, *TEACHING, *LONG_WINDOW, option, *copies) as run:
        used = run.wait_for(SourceUsed)
        first = run.wait_for(Step, lambda event: event.replica == 1 and event.time > used.time)
        run.wait_for(Step, lambda event: event.replica == 1 and event.step > first.step)  # its note follows that step
    assert sources(run) == [source] and recovered(tmp_path) == [used.step]


def test_peer_in_a_quorum(tmp_path):
    """The two ranks heal from different peers, and the object's ``state_dict`` has a collective."""
    options = (
        "monarch.procs_per_host=2",
        "monarch.min_replicas=3",
        NO_COPIES,
        "monarch.recovery.heal_within_window=false",
    )
    faults = ("dataloader.shard=2", "dataloader.faults=['SIGKILL at batch 14']")
    adamw = ("fault_tolerance.outer_optimizer.optimizer=torch.optim.AdamW", "fault_tolerance.outer_optimizer.lr=0.01")
    with TrainingRun(tmp_path, *DISTILLING, *options, *faults, *adamw) as run:
        run.assert_ended_well(survivors=(0, 2))
    assert sources(run) == ["outer step"] and recovered(tmp_path) == [20]
    saved = load_checkpoint(run.folder / "replica_0/checkpoint/step-30")
    trained = sum(each.nbytes for name, each in saved.items() if name.startswith("replica.sync.globals."))
    (sent,) = {event.bytes for event in run.events(OuterStep)}
    # Counts, statistics and the check of the sum add 2,144 bytes. The frozen embeddings would add 67,584.
    assert 0 < sent - trained < 2500


def test_trainer_with_torchtitans_constructor_has_peers(tmp_path):
    with TrainingRun(
        tmp_path, "torchtitan.config=llama3_constructed", "monarch.num_replicas=2", "training.steps=10"
    ) as run:
        assert run.finish() == 0, run.terminal()
    assert [event.participants for event in run.events(OuterStep)] == [2, 2]
