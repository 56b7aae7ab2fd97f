"""Whole trainers that fail: each source of a state gives exactly the weights that it promises."""

import math

import pytest
import torch

from monarch_titan.control.events import (
    CheckpointSaved,
    CopyRestored,
    Metrics,
    OuterStep,
    ReplicaFailed,
    ReplicaRejoined,
    ReplicasDiffer,
    Restarted,
    SourceUsed,
)
from monarch_titan.control.in_memory_checkpoint_rules import CopyLost
from monarch_titan.control.trainer_reports import StateAdopted
from monarch_titan.quorum import peer_status
from monarch_titan.training.recovery import recovery
from monarch_titan.training.trainer import rank_of
from tests.support.in_trainers.own_callback import HOOKS
from tests.support.threads.actions import (
    fall_behind,
    kill,
    kill_for,
    lose_sum,
    request,
    scale_gradients,
    scale_weights,
    wait_for_snapshot_order,
    wait_until,
)
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES, SYNCHRONOUS, WITHOUT_PEERS


def without_replica_1_in_the_second_window():
    expected = Reference().windows().windows(shards={0: 0})
    expected.heal(1, peer=0)
    return expected


def test_replica_without_a_copy_heals_in_the_quorum_and_trains_its_lost_batches_again(run):
    run.before(step=7, replica=1, do=kill)
    run.train(HOOKS, CHECKPOINTS, "checkpoint.interval=8", "training.steps=10")
    run.assert_weights(without_replica_1_in_the_second_window().windows(steps=2))
    assert run.events(SourceUsed, "replica", "source", "step") == [(1, "outer step", 8)]
    assert run.commits("contributed", "weight", "update_norm", replica=1)[1] == (False, 0, None)
    assert run.events(CheckpointSaved, "step", replica=1) == [8, 10]
    assert run.events(Metrics, "step", "values", replica=1)[-8:] == [
        (8, {"begin": 1}),
        (8, {"heal": 1}),
        (8, {"step": 1}),  # the peer has sent its state before its own on_step
        (8, {"outer_step": 2}),
        (9, {"step": 2}),
        (10, {"step": 2}),
        (10, {"outer_step": 3}),
        (10, {"end": 3}),
    ]


def test_own_copy_keeps_the_trained_steps_and_the_pending_request(run):
    run.before(step=5, replica=1, do=request("set_lr_factor", 0.5))
    run.after_backward(step=7, replica=1, do=kill)
    run.train(COPIES, "training.steps=10")
    expected = Reference().windows()
    expected.train(0, [5, 6, 7, 8])
    expected.train(1, [5, 6])
    expected.outer_step(8)
    expected.lr /= 2
    run.assert_weights(expected.windows(steps=2))
    assert run.events(CopyRestored, "step", "outer_step") == [(6, 1)]
    assert run.events(StateAdopted, "replica", "outer_step") == [(1, 1)]
    assert run.commits("weight", "first_batch", replica=1) == [(1, 0), (0.5, 4), (1, 6)]


def test_copy_from_before_the_peers_outer_step_is_passed_over(run):
    run.before(step=3, replica=1, do=kill_for(outer_steps=1))
    run.train(COPIES, "training.steps=9")
    expected = Reference().windows(2, shards={0: 0})
    expected.heal(1, peer=0)
    run.assert_weights(expected.windows(steps=1))
    assert run.events(SourceUsed)[0].passed_over["own copy"] == "the peers have taken an outer step since"
    assert run.commits("participants") == [1, 2, 2]


def test_replica_enters_the_window_of_a_running_peer_and_keeps_up_with_it(run, monkeypatch):
    monkeypatch.setattr(peer_status, "MIN_REMAINING_SECONDS", 0)
    monkeypatch.setattr(recovery, "NOTICE_SECONDS", [0])
    run.before(step=2, replica=1, do=kill)
    run.before(step=3, replica=0, do=wait_for_snapshot_order)
    run.before(step=4, replica=0, do=wait_until(lambda: run.events(ReplicaRejoined)))
    run.before(step=5, replica=1, do=fall_behind)
    run.train("fault_tolerance.sync_steps=7", "training.steps=9")
    expected = Reference()
    expected.train(0, [1, 2, 3])
    expected.heal(1, peer=0)
    expected.train(0, [4, 5, 6, 7])
    expected.train(1, [5])
    expected.outer_step(7)
    run.assert_weights(expected.windows(steps=2))
    assert run.events(SourceUsed, "source", "peer", "step") == [("peer", 0, 3)]
    assert not rank_of(run.replicas[1].trainer).loop.recovery.following


def test_sum_that_all_lose_is_repeated_without_a_trace(run):
    for replica in (0, 1):
        run.before(step=4, replica=replica, do=lose_sum)
    run.train("training.steps=5")
    run.assert_weights(Reference().windows().windows(steps=1))
    assert run.events(OuterStep, "committed", replica=0) == [False, True, True]
    assert "the sum was lost" in run.events(OuterStep)[0].error


def test_window_that_only_the_peer_has_committed_is_not_trained_again(run):
    run.before(step=4, replica=1, do=lose_sum)
    run.train("training.steps=9")
    run.assert_weights(without_replica_1_in_the_second_window().windows(steps=1))


def test_replica_that_misses_the_last_commit_heals_from_a_finished_peer(run, monkeypatch):
    monkeypatch.setattr("monarch_titan.training.saving.rank_files.SHARE_WAIT_SECONDS", 0)
    run.before(step=1, replica=0, do=request("end_all"))
    run.before(step=4, replica=1, do=lose_sum)
    run.train(CHECKPOINTS)
    run.assert_weights(Reference().windows())
    assert run.events(CheckpointSaved, "replica", "step", "outer_step") == [(0, 4, 1), (1, 4, 1)]


@pytest.mark.parametrize("fault", [kill, lose_sum])
def test_synchronous_replicas_lose_no_batch(run, fault):
    run.after_backward(step=2, replica=1, do=fault)
    run.train(SYNCHRONOUS, "training.steps=4")
    run.assert_weights(Reference().synchronous_steps(4))
    assert run.events(OuterStep, "replica", committed=False) == [0 if fault is kill else 1]


def test_weights_that_are_not_finite_reach_no_peer_and_discredit_the_copies(run):
    run.after_backward(step=8, replica=1, do=scale_weights(math.nan))
    run.train(COPIES, survives=FloatingPointError)
    run.assert_weights(without_replica_1_in_the_second_window())
    assert "head is not finite" in run.events(ReplicaFailed)[0].cause


def test_outer_optimizer_that_begins_with_a_state_is_no_damage(run):
    run.train("fault_tolerance.outer_optimizer.optimizer=torch.optim.Adagrad")
    assert run.events(OuterStep, "outer_step", replica=0, committed=True) == [1, 2] and not run.events(ReplicaFailed)


def test_replica_whose_global_parameters_have_changed_is_restarted(run):
    run.before(
        step=6,
        replica=1,
        do=lambda replica: rank_of(replica.trainer).loop.sync.fragments[0].state.globals[0].add_(1e-3),
    )
    run.train()
    run.assert_weights(without_replica_1_in_the_second_window())
    assert run.events(ReplicasDiffer, "right", "wrong") == [([0], [1])]


@pytest.mark.parametrize("swapped", ["global parameters", "momentum", "synchronous weights"])
def test_exact_comparison_finds_swapped_values_before_they_commit(run, swapped):
    """They leave the quick checksums as they are."""
    is_synchronous = swapped == "synchronous weights"

    def swap(replica):
        if is_synchronous:
            tensor = next(replica.trainer.model_parts[0].parameters()).detach()
        else:
            (fragment,) = rank_of(replica.trainer).loop.sync.fragments
            tensor = fragment.state.moments()[0] if swapped == "momentum" else fragment.state.globals[0]
        values = tensor.view(-1)
        first, second = values.topk(2).indices.tolist()  # they are too close for the guard
        assert values[first] != values[second]
        values[[first, second]] = values[[second, first]]

    run.before(step=6, replica=1, do=swap)
    run.train("monarch.num_replicas=3", "monarch.compare_replicas=outer_step", *[SYNCHRONOUS] * is_synchronous)
    assert run.events(ReplicasDiffer, "outer_step", "right", "wrong") == [(5 if is_synchronous else 1, [0, 2], [1])]
    assert run.events(ReplicaFailed, "replica") == [1]


@pytest.mark.parametrize(("options", "source"), [((COPIES,), "copies"), ((), "checkpoint")])
def test_failure_of_all_replicas_changes_no_weight(run, options, source):
    for replica in (0, 1):
        run.before(step=7, replica=replica, do=kill)
    run.train(CHECKPOINTS, "checkpoint.interval=4", *options)
    run.assert_weights(Reference().windows(2))
    assert run.events(Restarted, "source") == [source]
    assert run.events(SourceUsed, "step") == [6 if options else 4] * 2


@pytest.mark.parametrize("options", [(COPIES,), (CHECKPOINTS, "checkpoint.interval=2")])
def test_replica_without_peers_returns_with_its_random_numbers(run, options):
    drawn = []

    def draw(replica):
        drawn.append(torch.rand(1).item())

    run.before(step=1, replica=0, do=draw)
    run.before(step=3, replica=0, do=draw)
    run.before(step=3, replica=0, do=kill)
    run.after(step=3, replica=0, do=draw)
    run.train(*WITHOUT_PEERS, "training.steps=4", *options)
    run.assert_weights(Reference(1).synchronous_steps(4))
    assert drawn[0] != drawn[1] == drawn[2]
    assert run.events(SourceUsed, "step") == [2]


def test_object_that_a_user_registers_with_the_checkpointer_returns_from_a_copy_and_a_checkpoint(run, monkeypatch):
    def register(callback):
        callback.trainer.checkpointer.states["count"] = {"value": torch.zeros(1)}

    def count(callback):
        callback.trainer.checkpointer.states["count"]["value"] += 1

    monkeypatch.setattr("tests.support.in_trainers.own_callback.Hooks.on_begin", register)
    monkeypatch.setattr("tests.support.in_trainers.own_callback.Hooks.on_step", count)
    run.before(step=3, replica=0, do=kill)
    for steps in (3, 4):
        run.train(*WITHOUT_PEERS, HOOKS, COPIES, CHECKPOINTS, f"training.steps={steps}")
        assert run.replicas[0].trainer.checkpointer.states["count"]["value"] == steps


def test_copies_that_are_gone_lead_back_to_the_checkpoint(run):
    def free_copies(replica):
        fall_behind(replica)
        replica.cluster.free_copies(0)

    run.before(step=6, replica=0, do=free_copies)
    run.before(step=6, replica=0, do=kill)
    run.train(ALONE, COPIES, CHECKPOINTS, "checkpoint.interval=4", survives=CopyLost)
    run.assert_weights(Reference(1).windows(2))
    assert run.events(Restarted, "source") == ["copies", "checkpoint"]


def test_optimizer_step_waits_for_the_copy_that_overlaps_its_forward_pass(run):
    pending = []

    def note_pending(replica):
        pending.append(len(rank_of(replica.trainer).loop.writer._read))

    def watch_optimizer(replica):
        replica.optimizer.register_step_pre_hook(lambda *_: note_pending(replica))

    run.before(step=2, replica=0, do=watch_optimizer)
    run.after_backward(step=2, replica=0, do=note_pending)
    run.train(ALONE, COPIES, "training.steps=2")
    assert pending == [1, 0]


def test_gradients_that_are_not_finite_reach_no_peer(run):
    run.after_backward(step=2, replica=1, do=scale_gradients(math.inf))
    run.train(SYNCHRONOUS, "training.steps=2", "monarch.recovery.outliers=off", survives=FloatingPointError)
    run.assert_weights(Reference().synchronous_steps(2))
