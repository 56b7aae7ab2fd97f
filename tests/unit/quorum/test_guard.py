"""Wrong but finite numbers in whole trainers: in one replica or in all, from a host or from the data."""

import pytest
import torch

from monarch_titan.control.events import (
    BatchesCleared,
    BatchesSkipped,
    CheckpointSaved,
    CopyRestored,
    Metrics,
    OuterStep,
    OutlierFound,
    ReplicaFailed,
    Restarted,
    Resumed,
    SpikePersisted,
    Validation,
    WriteFailed,
)
from monarch_titan.errors import ConfigError, RunFailed
from monarch_titan.quorum.manager import StateIsWrong
from monarch_titan.training.trainer import rank_of
from tests.support.in_trainers.own_callback import HOOKS
from tests.support.runs.harness import load_checkpoint
from tests.support.threads.actions import (
    kill,
    request,
    scale_gradients,
    scale_second_moments,
    scale_weights,
    wait_until,
)
from tests.support.threads.model import BAD_SCALE
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES, SYNCHRONOUS

pytestmark = pytest.mark.slow

SWAPPED = {0: 1, 1: 0}
SKIP = "monarch.recovery.outliers=skip"
SHORT_WINDOWS = "fault_tolerance.sync_steps=2"


def outliers(run):
    return run.events(OutlierFound, "replica", "step", "action")


def skips(run):
    return sorted(run.events(BatchesSkipped, "shard", "first_batch", "batches", "reason"))


def clear_optimizers(reference, *names):
    for optimizer in reference.optimizers:
        for state in optimizer.state.values():
            for name in names:
                state[name].zero_()


@pytest.mark.parametrize(
    ("damage", "figure"),
    [
        (scale_weights(), "largest_update"),
        (scale_gradients(), "gradient_norm"),
        (scale_second_moments(), "optimizer_norm"),
    ],
)
@pytest.mark.last_case_in_ci
def test_outlier_is_left_out_and_heals_and_a_peer_trains_its_batches(run, damage, figure):
    run.after_backward(step=4, replica=1, do=damage)
    run.train(SHORT_WINDOWS, "training.steps=7", "monarch.recovery.commit_retries=0")
    expected = Reference().windows(steps=2).windows(steps=2, shards={0: 0})
    expected.heal(1, peer=0)
    run.assert_weights(expected.windows(steps=2, shards=SWAPPED).windows(steps=1))
    assert outliers(run) == [(1, 4, "left out")]
    (found,) = run.events(OutlierFound, shard=1, in_all=False)
    assert list(found.values) == [figure]
    assert found.values[figure] > found.limits[figure]
    assert run.events(BatchesCleared, "replica", "shard") == [(0, 1)]
    assert run.events(ReplicaFailed) == skips(run) == []


@pytest.mark.parametrize(
    ("damage", "figure"), [(scale_weights(), "largest_weight"), (scale_gradients(), "gradient_norm")]
)
def test_synchronous_outlier_applies_the_gradients_of_its_peer(run, damage, figure):
    run.after_backward(step=2, replica=1, do=damage)
    run.train(SYNCHRONOUS, "training.steps=4")
    run.assert_weights(Reference().synchronous_steps().synchronous_steps(shards=[0]).synchronous_steps(2))
    assert outliers(run) == [(1, 2, "left out")]
    assert list(run.events(OutlierFound)[0].values) == [figure]
    assert run.commits("shard", "contributed", replica=1) == [(1, True), (1, False), (0, True), (1, True)]
    assert run.events(BatchesCleared, "replica", "shard") == [(0, 1)]
    assert run.events(ReplicaFailed) == skips(run) == []


def test_delayed_fragments_in_float8_have_the_same_guard(run):
    streaming = (
        "fault_tolerance.num_fragments=2",
        "fault_tolerance.fragment_sync_delay=1",
        "fault_tolerance.sync_steps=6",
    )
    run.after_backward(step=4, replica=1, do=scale_second_moments())
    run.train(*streaming, "float8_comm.between_replicas=true", "float8_comm.min_numel=1", "training.steps=15")
    assert outliers(run) == [(1, 6, "left out")]
    assert list(run.events(OutlierFound)[0].values) == ["optimizer_norm"]
    assert run.commits("contributed", replica=1)[:2] == [True, False]
    assert run.commits("shard")[:3] == [0, 0, 1]
    assert run.events(BatchesCleared, "replica", "shard") == [(0, 1)]
    assert run.events(ReplicaFailed) == skips(run) == []


def test_host_that_is_wrong_twice_is_replaced(run):
    run.after_backward(step=3, replica=1, do=scale_weights())
    run.after_backward(step=7, replica=1, do=scale_weights())
    run.before(step=11, replica=0, do=wait_until(lambda: run.events(ReplicaFailed)))
    run.train(SHORT_WINDOWS, "training.steps=12", "monarch.recovery.heal_within_window=false")
    assert outliers(run) == [(1, 4, "left out"), (1, 8, "left out")]
    assert run.events(ReplicaFailed, "replica", "action") == [(1, "reallocate")]
    assert skips(run) == []


def test_outlier_that_healing_does_not_help_is_restarted(run):
    def damage_after_healing(replica):
        rank_of(replica.trainer).loop.sync._after_healing = lambda: scale_second_moments()(replica)

    run.before(step=4, replica=1, do=scale_second_moments())
    run.before(step=4, replica=1, do=damage_after_healing)
    run.train(SHORT_WINDOWS, "training.steps=4", COPIES, survives=StateIsWrong)
    run.assert_weights(Reference().windows(steps=2).windows(steps=2, shards={0: 0}))
    assert "an outlier again right after healing" in run.events(ReplicaFailed)[0].cause
    assert run.events(CopyRestored) == []


def test_batches_that_make_two_outliers_are_skipped(run):
    run.train(SKIP, SHORT_WINDOWS, "dataloader.bad=[[1,2,3]]")
    expected = Reference().windows(steps=2).windows(steps=2, shards={0: 0})
    expected.heal(1, peer=0)
    expected.windows(steps=2, shards={1: 0})
    expected.heal(0, peer=1)
    expected.next_batch[1] = 4
    run.assert_weights(expected.windows(steps=2))
    assert outliers(run) == [(1, 4, "left out"), (0, 6, "left out")]
    assert "loss" in run.events(OutlierFound)[0].values
    assert skips(run) == [(1, 2, 2, "outlier")]
    assert run.commits("seen_batches", "skipped_batches")[-1] == ([8, 6], 2)
    assert run.events(BatchesCleared) == []


def train_through_spike(run, *options):
    """Give all replicas huge gradients in steps 3 and 4, and check that nothing happens twice at step 2."""
    validation = "torchtitan.config=validating", "validator.freq=2", "validator.steps=1"
    run.train(
        SHORT_WINDOWS,
        SKIP,
        HOOKS,
        CHECKPOINTS,
        "checkpoint.interval=2",
        "training.steps=5",
        *validation,
        *options,
        "dataloader.bad=[[0,2,3],[1,2,3]]",
    )
    assert set(run.events(OutlierFound, "action", "in_all")) == {("window dropped", True)}
    assert set(run.events(BatchesSkipped, "reason")) == {"spike"}
    assert run.commits("seen_batches", "skipped_batches")[-1] == ([7, 7], 4)
    assert run.events(CheckpointSaved, "step", replica=0) == [2, 4, 5]
    assert run.events(Validation, "step", replica=0) == [1, 2, 4]
    hooks = [name for values in run.events(Metrics, "values", replica=0, step=2) for name in values]
    assert hooks == ["step", "outer_step", "validation"]


def test_spike_is_repeated_with_the_next_data_from_the_global_state_and_without_momentum(run):
    train_through_spike(run)
    expected = Reference().windows(steps=2)
    for replica in (0, 1):
        expected.train(replica, [3, 4], scale=BAD_SCALE)  # Adam's second moments keep these clipped gradients
    expected.drop_window()
    clear_optimizers(expected, "exp_avg")
    run.assert_weights(expected.windows(steps=2).windows(steps=1))
    assert run.commits("step", "contributed") == [(2, True), (2, False), (4, True), (5, True)]


def test_synchronous_spike_takes_no_optimizer_step(run):
    train_through_spike(run, SYNCHRONOUS)
    expected = Reference().synchronous_steps(2)
    expected.next_batch.update({0: 2, 1: 2})
    run.assert_weights(expected.synchronous_steps(3))
    assert run.events(OuterStep, "step", replica=0, contributed=False) == [2, 2]


def test_spike_in_the_optimizer_clears_all_its_state(run):
    run.before(step=3, replica=0, do=scale_second_moments())
    run.train(ALONE, SHORT_WINDOWS, "training.steps=5")
    expected = Reference(1).windows(steps=2)
    clear_optimizers(expected, "exp_avg", "exp_avg_sq", "step")
    run.assert_weights(expected.windows(steps=2).windows(steps=1))


def test_spike_before_a_requested_save_or_the_end_is_dropped_and_not_repeated(run):
    run.before(step=3, replica=0, do=request("save_all"))
    run.train(ALONE, SHORT_WINDOWS, SKIP, "training.steps=6", "dataloader.bad=[[0,2,5]]")
    expected = Reference(1).windows(steps=2)
    expected.step = 6
    run.assert_weights(expected)


def test_users_code_may_change_the_weights_of_all_replicas(run):
    run.after_backward(step=4, replica=0, do=scale_weights(0.0))
    run.train(ALONE, SHORT_WINDOWS, HOOKS, "training.steps=4")
    assert outliers(run) == []


@pytest.mark.not_in_ci
def test_lasting_spike_saves_and_fails_until_the_user_skips_it(run):
    options = SHORT_WINDOWS, CHECKPOINTS, "checkpoint.interval=2", "dataloader.bad=[[0,2,11],[1,2,11]]"
    options += SKIP, "monarch.recovery.max_spike_steps=2"
    expected = Reference().windows(steps=2)
    for step in (4, 6):  # the second start still knows the past
        with pytest.raises(RunFailed, match=f"a spike has outlasted 4 steps .* step {step} has the state before it"):
            run.train(*options)
        expected.step = step
        run.assert_weights(expected)
        assert run.events(SpikePersisted, "shards", replica=0) == [[0, 1]]
    with pytest.raises(ConfigError, match=r"has a checkpoint in dump_folder \(2, 4, 6\), got \[3, 10\]"):
        run.train(*options, "monarch.skip_data=[3,10]")

    run.train(*options, "monarch.skip_data=[2,10]", "training.steps=4")
    assert skips(run) == [(0, 2, 10, "monarch.skip_data"), (1, 2, 10, "monarch.skip_data")]
    run.train(*options, "monarch.skip_data=[2,10]", "training.steps=6")
    assert run.events(Resumed, "step") == [4]
    assert run.commits("seen_batches", "skipped_batches") == [([16, 16], 20)]
    expected.step = 2
    expected.next_batch.update({0: 10, 1: 10})
    run.assert_weights(expected.windows(2, steps=2))


def test_spike_returns_all_fragments_to_the_global_state(run):
    equal = []

    def compare(replica):
        fragments = rank_of(replica.trainer).loop.sync.fragments
        equal.extend(torch.equal(*pair) for fragment in fragments for pair in fragment.pairs())

    run.after(step=6, replica=0, do=compare)
    run.train(ALONE, SKIP, "fault_tolerance.num_fragments=2", "training.steps=6", "dataloader.bad=[[0,4,5]]")
    assert equal == [True, True]
    assert run.commits("step", "contributed") == [(2, True), (4, True), (6, False)]


def test_damage_reaches_no_copy(run):
    run.after_backward(step=6, replica=1, do=scale_weights())
    run.before(step=8, replica=1, do=kill)
    run.train(COPIES)
    assert run.events(CopyRestored, "step") == [5]
    assert outliers(run) == []


def test_damage_right_before_a_checkpoint_does_not_reach_it(run, monkeypatch):
    monkeypatch.setattr("monarch_titan.training.saving.rank_files.SHARE_WAIT_SECONDS", 0)
    run.after(step=2, replica=1, do=scale_weights())
    run.train(SHORT_WINDOWS, CHECKPOINTS, "checkpoint.interval=2", "training.steps=4")
    assert run.events(WriteFailed, "replica", "step") == [(1, 2)]
    assert outliers(run) == [(1, 4, "left out")]
    assert not run.checkpoint(2, replica=1).exists()
    torch.testing.assert_close(load_checkpoint(run.checkpoint(2))["head"], Reference().windows(steps=2).weights["head"])


def test_synchronous_replicas_with_wrong_weights_return_to_their_copies(run):
    for replica in (0, 1):
        run.after(step=3, replica=replica, do=scale_weights())
    run.train(SYNCHRONOUS, COPIES, "training.steps=4", survives=RuntimeError)
    run.assert_weights(Reference().synchronous_steps(4))
    assert run.events(Restarted, "source", "step") == [("copies", 2)]
    assert "no replica is healthy: largest weight" in run.events(ReplicaFailed)[0].cause


def test_outlier_without_a_peer_to_heal_from_fails(run):
    run.before(step=1, replica=0, do=lambda replica: rank_of(replica.trainer).manager.discard_state())
    with pytest.raises(StateIsWrong, match="its peers have failed before it could heal"):
        run.train(ALONE, SHORT_WINDOWS)
