"""By default the guard trains all that healthy hardware computes, and blames hosts only with evidence."""

import pytest
import torch

from monarch_titan.control.events import BatchesCleared, BatchesSkipped, OutlierFound, ReplicaFailed, WriteFailed
from monarch_titan.quorum.replica_comparison import StateDamaged
from tests.support.buckets import steps_in
from tests.support.threads.actions import scale_gradients, scale_second_moments, scale_weights
from tests.support.threads.model import BAD_SCALE
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, SYNCHRONOUS

pytestmark = pytest.mark.slow

SHORT_WINDOWS = "fault_tolerance.sync_steps=2"
SAVES = CHECKPOINTS, "checkpoint.interval=2", "checkpoint.keep_latest_k=2"
IN_BOTH_MODES = pytest.mark.parametrize("mode", [SHORT_WINDOWS, SYNCHRONOUS])


def outliers(run):
    return sorted(run.events(OutlierFound, "step", "replica", "action"))


def saved_steps(run):
    return [step for step in range(20) if run.checkpoint(step).exists()]


@IN_BOTH_MODES
@pytest.mark.parametrize(("replicas", "max_norm"), [(1, 1.0), (2, 1e9)])
@pytest.mark.last_case_in_ci
def test_rise_in_all_replicas_gives_the_weights_of_a_run_without_the_guard(run, mode, replicas, max_norm):
    options = mode, f"monarch.num_replicas={replicas}", f"training.max_norm={max_norm}", "training.steps=6"
    options += ("dataloader.bad=[[0,2,99],[1,2,99]]",)
    run.train(*options, "monarch.recovery.outliers=off")
    expected = run.replicas[0].model.head
    run.train(*options, *SAVES)
    assert torch.equal(run.replicas[0].model.head, expected)
    assert set(run.events(OutlierFound, "action", "in_all")) == {("trained", True)}
    assert run.events(WriteFailed) == []


def test_batches_on_which_a_peer_is_an_outlier_too_are_trained(run):
    run.train(SHORT_WINDOWS, "dataloader.bad=[[1,2,3]]")
    expected = Reference().windows(steps=2).windows(steps=2, shards={0: 0})
    expected.heal(1, peer=0)
    expected.train(0, [5, 6], shard=1, scale=BAD_SCALE)
    expected.train(1, [5, 6], shard=0)
    expected.outer_step(6)
    run.assert_weights(expected.windows(steps=2))
    assert outliers(run) == [(4, 1, "left out"), (6, 0, "trained")]
    assert run.events(BatchesSkipped) == run.events(BatchesCleared) == []


def test_damaged_replica_is_left_out_of_a_rise_in_all(run):
    run.after_backward(step=4, replica=1, do=scale_weights())
    run.train(SHORT_WINDOWS, "dataloader.bad=[[0,2,3],[1,2,3]]", "training.steps=4")
    assert outliers(run) == [(4, 0, "trained"), (4, 1, "left out")]


@pytest.mark.parametrize("step", [2, 4, 6], ids=["first window", "middle", "last window"])
@pytest.mark.parametrize("replicas", [1, 2])
def test_damage_in_all_replicas_is_undone_and_its_batches_are_trained_again(run, replicas, step):
    for replica in range(replicas):
        run.after_backward(step=step, replica=replica, do=scale_weights())
    run.train(SHORT_WINDOWS, f"monarch.num_replicas={replicas}", "training.steps=6")
    assert outliers(run) == [(step, replica, "window undone") for replica in range(replicas)]
    assert run.commits("step", "seen_batches", "skipped_batches")[-1] == (6, [6] * replicas, 0)
    assert sum(run.inputs.count(each) == 2 for each in run.inputs) == 2 * 2 * replicas
    assert run.replicas[0].model.head.abs().max() < 2


def test_data_that_has_ended_in_an_undone_window_is_trained_again(run):
    for replica in (0, 1):
        run.after_backward(step=3, replica=replica, do=scale_weights())
    run.train(SHORT_WINDOWS, "dataloader.infinite=false", "dataloader.lengths=[3,3]")
    assert run.commits("seen_batches", "contributed") == [([2, 2], True), ([2, 2], False), ([3, 3], True)]


def test_synchronous_step_whose_gradients_overflow_is_repeated(run):
    run.after_backward(step=3, replica=0, do=scale_gradients(1e30))
    run.train(ALONE, SYNCHRONOUS, "training.steps=4")
    run.assert_weights(Reference(1).synchronous_steps(4))


def each_time(run, step, action):
    def act(replica):
        replica.optimizer.register_step_post_hook(lambda *_: action(replica) if replica.trainer.step == step else None)

    run.before(step=1, replica=0, do=act)


def test_state_that_the_same_batches_give_three_times_is_trained(run):
    each_time(run, 4, scale_second_moments())
    run.train(ALONE, SHORT_WINDOWS, "training.steps=6")
    assert run.events(OutlierFound, "action") == ["window undone", "window undone", "trained"]


def test_ruined_weights_are_never_trained(run):
    each_time(run, 4, scale_weights())
    with pytest.raises(StateDamaged, match="no replica is healthy: largest update"):
        run.train(ALONE, SHORT_WINDOWS, "training.steps=6")


@IN_BOTH_MODES
@pytest.mark.last_case_in_ci
def test_checkpoint_before_a_spike_stays_until_the_loss_has_returned(run, mode, bucket):
    """The first loss after step 4 is high, so the weights of that step may be the cause."""
    options = ALONE, mode, *SAVES, f"checkpoint.folder={bucket.url}", "dataloader.bad=[[0,4,9]]"
    run.train(*options, "training.steps=8")
    assert run.events(OutlierFound, "checkpoint")[0] == 2
    run.train(*options, "training.steps=10")
    assert saved_steps(run) == sorted(steps_in(bucket)) == [2, 8, 10]
    run.train(*options, "training.steps=14")
    assert steps_in(bucket) == [14, 10]
    run.train(*options, "training.steps=16")
    assert saved_steps(run) == [14, 16]


def test_spike_within_a_window_names_the_checkpoint_at_its_start_and_one_can_go_back(run):
    options = ALONE, SHORT_WINDOWS, *SAVES, "dataloader.bad=[[0,5,5]]", "training.steps=6"
    run.train(*options)
    assert run.events(OutlierFound, "step", "checkpoint") == [(6, 4)]
    run.train(*options, "monarch.skip_data=[4,2]")
    assert outliers(run) == []


def test_gradient_far_beyond_any_spike_is_a_strike(run):
    run.after_backward(step=3, replica=1, do=scale_gradients(1e12))
    run.train(SHORT_WINDOWS, "training.steps=6")
    assert run.events(BatchesCleared, "cause") == ["hosts"]


def test_spikes_that_do_not_recur_blame_no_host(run):
    for step in (3, 7):
        run.after_backward(step=step, replica=1, do=scale_gradients())
    run.train(SHORT_WINDOWS, "training.steps=12")
    assert run.events(BatchesCleared, "cause") == ["unknown", "unknown"]
    assert run.events(ReplicaFailed) == []


def test_replica_that_is_an_outlier_on_its_peers_batches_too_gets_a_strike(run):
    for step in (3, 5):
        run.after_backward(step=step, replica=1, do=scale_gradients())
    run.train(SHORT_WINDOWS)
    assert run.events(BatchesCleared, "shard", "cause") == [(1, "hosts"), (0, "unknown")]
