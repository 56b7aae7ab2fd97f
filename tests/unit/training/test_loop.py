"""The steps of whole trainers without failures: their weights, their reports, and requests to save or to end."""

import functools
from collections import Counter
from dataclasses import replace

import pytest
from torchtitan.trainer import Trainer

from monarch_titan.control.contracts import WindowLimit
from monarch_titan.control.events import (
    CheckpointSaved,
    DataEnded,
    OutlierFound,
    ReplicaState,
    SourceUsed,
    Step,
    Validation,
)
from monarch_titan.control.trainer_reports import OuterStepCommitted, TrainerFinished, WindowTimed
from monarch_titan.errors import ConfigError
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.synchronous.gradients import GradientSync
from monarch_titan.training.rank_adapter import RankAdapter
from monarch_titan.training.trainer import MonarchTrainer, rank_of
from tests.support.in_trainers.own_callback import HOOKS
from tests.support.threads.actions import kill_for, request
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, SYNCHRONOUS, WITHOUT_PEERS
from tests.support.titan import PASSES


def test_diloco_weighs_replicas_by_their_tokens_and_ends_with_a_short_window(run):
    run.train("training.steps=10", "monarch.compare_replicas=outer_step")
    run.assert_weights(Reference().windows(2).windows(steps=2))
    assert run.commits("outer_step", "step", "first_batch", "seen_batches", replica=1) == [
        (1, 4, 0, [4, 4]),
        (2, 8, 4, [8, 8]),
        (3, 10, 8, [10, 10]),
    ]
    assert set(run.commits("shard", "participants", "contributed", "weight", replica=1)) == {(1, 2, True, 1)}
    assert run.events(OuterStepCommitted, "outer_step", "shard", "batches", "data", replica=1)[1] == (
        2,
        1,
        8,
        {"next": 8},
    )
    assert run.events(Step, "step", "loss_tokens", replica=1)[:3] == [(1, 6), (2, 5), (3, 4)]
    assert run.events(WindowTimed, "outer_step", "may_cut", replica=0) == [(1, False)]
    assert 0 < sum(run.commits("training_seconds")) <= run.replicas[0].context.progress.trained + 0.001
    assert run.events(DataEnded) == run.events(SourceUsed) == run.events(OutlierFound) == []
    assert run.replicas[0].context.has_work

    assert len(set(run.events(ReplicaState, "global_parameters"))) == 3
    assert len(set(run.events(ReplicaState, "outer_optimizer"))) == 3
    assert len(set(run.events(ReplicaState, "optimizer"))) == 6
    last = run.events(ReplicaState)[-1]
    assert run.events(TrainerFinished, "state", "interrupted") == [(last.global_parameters, False)] * 2


def test_averaged_gradients_train_one_model_on_all_shards(run):
    run.train(SYNCHRONOUS, "training.steps=3")
    run.assert_weights(Reference().synchronous_steps(3))
    assert run.commits("step", "seen_batches") == [(1, [1, 1]), (2, [2, 2]), (3, [3, 3])]


@pytest.mark.parametrize("method", ["diloco", "none"])
def test_float8_sends_fewer_bytes_for_nearly_the_same_weights(run, method):
    float8 = "float8_comm.between_replicas=true", "float8_comm.min_numel=1"
    run.train(*float8, "training.steps=2", f"fault_tolerance.semi_sync_method={method}")
    expected = Reference().windows(steps=2) if method == "diloco" else Reference().synchronous_steps(2)
    run.assert_weights(expected, tolerance=0.005)
    assert max(run.commits("bytes")) < run.replicas[0].model.head.nbytes


def test_frozen_parameter_that_changes_is_refused(run):
    run.before(step=2, replica=0, do=lambda replica: replica.model.gain.add_(0.01))
    with pytest.raises(ConfigError, match="sync_frozen_parameters must be true"):
        run.train(ALONE)


def test_fixed_global_batch_is_divided_among_the_replicas_that_are_left(run):
    run.before(step=2, replica=2, do=kill_for(outer_steps=1))
    run.train(SYNCHRONOUS, "monarch.num_replicas=3", "monarch.global_batch=fixed", "training.steps=3")
    run.assert_weights(Reference(3).synchronous_steps().synchronous_steps(shards=[0, 0, 1]).synchronous_steps())


def test_slow_replica_leaves_out_the_rest_of_a_window_and_trains_that_data_later(run):
    def allow_no_time(replica):
        replica.context.window_limit = WindowLimit(1, 0.0)

    run.before(step=5, replica=1, do=allow_no_time)
    run.train("training.steps=9", "monarch.recovery.max_window_factor=1000")
    expected = Reference().windows()
    expected.train(0, [5, 6, 7, 8])
    expected.train(1, [5])
    expected.outer_step(8)
    run.assert_weights(expected.windows(steps=1))
    assert run.commits("weight", "steps_cut", replica=1) == [(1, 0), (0.25, 3), (1, 0)]


def test_requests_of_one_replica_apply_to_all_at_the_end_of_the_window(run):
    run.before(step=2, replica=1, do=request("set_lr_factor", 0.5))
    run.before(step=3, replica=1, do=request("save_all"))
    run.before(step=9, replica=0, do=request("end_all"))
    run.train(CHECKPOINTS, "training.steps=50")
    expected = Reference().windows()
    expected.lr /= 2
    run.assert_weights(expected.windows(2))
    assert sorted(run.events(CheckpointSaved, "step")) == [4, 4, 12, 12]
    assert run.events(TrainerFinished, "interrupted") == [False, False]


def test_early_end_leaves_one_model_whatever_alpha_is(run):
    run.before(step=1, replica=1, do=request("end_all"))
    run.train("fault_tolerance.fragment_update_alpha=0.5")
    run.assert_weights(Reference().windows())


def test_request_of_a_callback_without_peers_applies_at_once(run):
    run.before(step=2, replica=0, do=request("end_all"))
    run.train(*WITHOUT_PEERS, HOOKS)
    run.assert_weights(Reference(1).synchronous_steps(2))


@pytest.mark.parametrize(("options", "last_step"), [((), 4), (WITHOUT_PEERS, 2)])
def test_trainer_that_has_had_enough_ends_all_with_a_checkpoint(run, monkeypatch, options, last_step):
    def should_continue_training(trainer):
        return trainer.step < (trainer.config.training.steps if trainer.context.replica else 2)

    monkeypatch.setattr(MonarchTrainer, "should_continue_training", should_continue_training)
    run.train(CHECKPOINTS, *options)
    assert set(run.events(TrainerFinished, "step", "interrupted")) == {(last_step, False)}
    assert set(run.events(CheckpointSaved, "step")) == {last_step}


@pytest.mark.parametrize("options", [(ALONE,), WITHOUT_PEERS])
def test_order_to_save_is_obeyed_once_and_at_once(run, options):
    def order_save(replica):
        replica.context.save_now = True

    run.before(step=2, replica=0, do=order_save)
    run.train(CHECKPOINTS, "training.steps=5", *options)
    assert run.events(CheckpointSaved, "step") == [2, 5]


def test_stop_saves_at_the_step_of_the_furthest_and_windows_return_to_their_steps(run):
    run.before(step=7, replica=0, do=run.stop)
    run.before(step=5, replica=1, do=run.stop)
    run.train(CHECKPOINTS)
    assert run.events(TrainerFinished, "step", "interrupted") == [(7, True)] * 2
    assert run.replicas[0].trainer.end_was_forced
    run.train(CHECKPOINTS, "training.steps=10")
    expected = Reference().windows()
    expected.train(0, [5, 6, 7])
    expected.train(1, [5])
    expected.tokens[0] /= 3  # a weight is relative to the replica's own window
    expected.outer_step(7)
    run.assert_weights(expected.windows(steps=1).windows(steps=2))


def test_shards_of_the_validation_follow_the_quorum(run):
    run.train("training.steps=1", "torchtitan.config=validating", "validator.steps=2", "monarch.shard_validation=true")
    assert sorted(run.events(Validation, "replica", "loss_tokens")) == [(0, 8 + 7), (1, 6 + 5)]


def test_fixed_global_batch_of_a_model_without_tokens_counts_micro_batches(run, monkeypatch):
    sizes = []
    after_backward = GradientSync.after_backward

    def note_size(sync, tokens, request):
        sizes.append(tokens)
        return after_backward(sync, tokens, request)

    monkeypatch.setattr(GradientSync, "after_backward", note_size)
    monkeypatch.setattr(RankAdapter, "loss_tokens", property(lambda _: None, lambda *_: None), raising=False)
    run.before(step=1, replica=1, do=kill_for(outer_steps=1))
    run.train(SYNCHRONOUS, "monarch.global_batch=fixed", "training.steps=2")
    assert sizes == [(2, 1), (1, 1), (1, 1)]


def test_further_replica_gets_its_own_seed_and_all_get_the_timeouts_of_training(run, monkeypatch):
    calls = []
    monkeypatch.setattr("monarch_titan.rank.randomness._reseed", lambda *place: calls.append(place))
    monkeypatch.setattr(RankAdapter, "use_training_timeouts", lambda trainer: calls.append(trainer.step))
    run.train("training.steps=2")
    assert Counter(calls) == {(1, 0): 1, 1: 2}


@pytest.mark.parametrize("method", ["train_step", PASSES, "close"])
def test_only_a_users_own_step_keeps_a_copy_from_overlapping_it(run, monkeypatch, method):
    owner = Trainer if hasattr(Trainer, method) else Trainer.engine_cls
    original = getattr(owner, method)

    @functools.wraps(original)
    def patched(*arguments, **keywords):
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, method, patched)
    run.train("training.steps=1")
    assert rank_of(run.replicas[0].trainer).loop.writer._overlaps == (method == "close")


def test_request_of_another_rank_is_sent_to_the_peers(run, monkeypatch):
    monkeypatch.setattr(GlobalRequest, "on_all_ranks", lambda own, device: replace(own, ends=True))
    run.train()
    run.assert_weights(Reference().windows())
