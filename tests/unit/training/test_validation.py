"""A validation whose data is short or cannot be read costs no restart, and the run says what it has validated."""

import pytest

from monarch_titan.control.events import Event, ReplicaFailed, Validation, ValidationSkipped
from tests.support.made_events import fold
from tests.support.threads.model import NumberedBatches, batch
from tests.support.threads.reference import Reference
from tests.support.threads.run import SYNCHRONOUS
from tests.support.titan import microbatch

VALIDATES = ("training.steps=3", "torchtitan.config=validating")


def read_in_validation(monkeypatch, batches):
    """Let the validation read ``batches(shard)``. Returns the option by which its dataloader is recognized."""
    train = NumberedBatches.__iter__

    def iterate(loader):
        return batches(loader._shard) if loader._config.lengths else train(loader)

    monkeypatch.setattr(NumberedBatches, "__iter__", iterate)
    return "validator.dataloader.lengths=[1]"


def one_batch(shard):
    tokens, labels = batch(shard, 0)
    yield microbatch(tokens[0], labels[0])


@pytest.mark.parametrize("steps", [-1, 5])
def test_replica_with_an_empty_share_is_not_awaited(run, monkeypatch, steps):
    data = read_in_validation(monkeypatch, lambda shard: iter(()) if shard else one_batch(shard))
    run.train(*VALIDATES, data, f"validator.steps={steps}", "monarch.shard_validation=true")
    assert run.events(Validation, "replica", "loss_tokens") == [(0, 8)]
    summary = fold(*run.events(Event))
    assert summary.mean_validation == (1, *run.events(Validation, "loss"))
    assert "skipped" not in summary.validation


def test_synchronous_replicas_divide_a_validation_at_any_step(run, monkeypatch):
    data = read_in_validation(monkeypatch, one_batch)
    run.train(SYNCHRONOUS, *VALIDATES, data, "validator.freq=3", "monarch.shard_validation=true")
    assert sorted(run.events(Validation, "replica", "loss_tokens", step=3)) == [(0, 8), (1, 6)]


@pytest.mark.parametrize("is_sharded", [False, True])
def test_data_that_fails_gives_no_loss_and_training_continues(run, monkeypatch, is_sharded):
    def failing(shard):
        yield from one_batch(shard)
        if shard == 0:
            raise ConnectionError("no network")

    data = read_in_validation(monkeypatch, failing)
    run.train(SYNCHRONOUS, *VALIDATES, data, f"monarch.shard_validation={str(is_sharded).lower()}")
    run.assert_weights(Reference().synchronous_steps(3))
    assert not run.events(ReplicaFailed)
    assert set(run.events(ValidationSkipped, "error")) == {"ConnectionError: no network"}
    summary = fold(*run.events(Event))
    assert summary.validation == "nothing was validated"
    assert sum("no network" in note.text for note in summary.notes) == 1
