"""A validation whose data is short or cannot be read costs no restart, and the run says what it has validated."""

import time

import pytest

from monarch_titan.control.events import (
    Event,
    ReplicaFailed,
    ReplicaFinished,
    RunStarted,
    Validation,
    ValidationSkipped,
)
from monarch_titan.errors import RunFailed
from tests.support.made_events import fold
from tests.support.threads.model import NumberedBatches, batch
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, SYNCHRONOUS, WITHOUT_PEERS
from tests.support.titan import Validator, microbatch

VALIDATES = ("training.steps=3", "torchtitan.config=validating")
TRAINING_BATCHES = NumberedBatches.__iter__


def read_in_validation(monkeypatch, batches):
    """Let the validation read ``batches(shard)``. Returns the option by which its dataloader is recognized."""

    def iterate(loader):
        return batches(loader._shard) if loader._config.lengths else TRAINING_BATCHES(loader)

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


def failing(shard):
    yield from one_batch(shard)
    if shard == 0:
        raise ConnectionError("no network")


@pytest.mark.parametrize("is_sharded", [False, True])
def test_data_that_fails_later_gives_no_loss_and_training_continues_also_after_a_resume(run, monkeypatch, is_sharded):
    options = (
        SYNCHRONOUS,
        CHECKPOINTS,
        *VALIDATES,
        "validator.freq=4",
        f"monarch.shard_validation={str(is_sharded).lower()}",
    )
    run.train(*options, read_in_validation(monkeypatch, one_batch))
    run.train(*options, read_in_validation(monkeypatch, failing), "training.steps=5")
    run.assert_weights(Reference().synchronous_steps(5))
    assert not run.events(ReplicaFailed)
    assert set(run.events(ValidationSkipped, "error")) == {"ConnectionError: no network"}
    summary = fold(*run.events(Event))
    assert summary.validation == "nothing was validated"
    assert sum("no network" in note.text for note in summary.notes) == 1


@pytest.mark.parametrize("options", [(), WITHOUT_PEERS], ids=str)
def test_run_stops_with_the_cause_until_its_first_validation_can_read_its_data(run, monkeypatch, options):
    options = *options, CHECKPOINTS, *VALIDATES, "training.steps=40", read_in_validation(monkeypatch, failing)
    for _ in range(2):
        with pytest.raises(RunFailed, match="first validation: ConnectionError: no network"):
            run.train(*options)
        assert max(run.events(ReplicaFinished, "step")) < 20 and not run.events(ReplicaFailed)
    read_in_validation(monkeypatch, one_batch)
    run.train(*options)


@pytest.mark.parametrize(("options", "steps"), [((), [8, 16]), ((SYNCHRONOUS,), [5, 10, 15]), ((ALONE,), [5, 10, 15])])
def test_replicas_that_train_apart_validate_the_global_model(run, monkeypatch, options, steps):
    data = read_in_validation(monkeypatch, one_batch)
    run.train(*VALIDATES, data, "validator.freq=5", "training.steps=16", *options)
    losses = {each for each in run.events(Validation, "step", "loss") if each[0] > 1}
    assert sorted(step for step, _ in losses) == steps
    (notes,) = run.events(RunStarted, "notes")
    assert any("validator.freq = 8 instead of 5" in note for note in notes) == (not options)


@pytest.mark.parametrize("is_own", [False, True], ids=["TorchTitan's", "a user's"])
def test_validation_that_makes_progress_is_not_late(run, monkeypatch, is_own):
    late = []

    def slow_batches(shard):
        progress = run.replicas[0].context.progress
        for _ in range(3):
            time.sleep(0.4 * progress.stall_limit)
            late.append(progress.heartbeat().late)
            yield from one_batch(shard)

    def validate(validator, model_parts, step):
        for _ in slow_batches(0):
            model_parts[0](batch(0, 0)[0])

    if is_own:
        monkeypatch.setattr(Validator, "validate", validate)
    monkeypatch.setattr("tests.support.threads.run.TIMEOUT_SECONDS", 5000)
    run.train(*VALIDATES, *WITHOUT_PEERS, read_in_validation(monkeypatch, slow_batches))
    assert late == [False] * 3
