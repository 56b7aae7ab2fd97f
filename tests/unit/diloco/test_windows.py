"""What counts in an outer step: each token alike, and no frozen parameter. And the steps at which one is taken."""

import functools

import pytest
import torch
import torch.distributed.checkpoint as dcp

from monarch_titan.diloco.error_feedback import ErrorFeedback
from monarch_titan.diloco.fragments import Fragment
from monarch_titan.diloco.outer_state import OuterState
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import OuterOptimizer
from monarch_titan.quorum.replica_sync import StepTokens
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.training.trainer import rank_of
from tests.support.outer_steps import TAIL, Differ, Peers, Replica, load, model, replicas
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS


def train(replica, value, *tokens):
    """Take a step for each count of tokens, out of 100."""
    replica.train(value)
    for count in tokens:
        assert list(replica.sync.after_backward(StepTokens(torch.tensor(count), 100), GlobalRequest)) == []
        replica.sync.count_steps(1, trained=True)


def test_each_token_of_a_window_counts_alike():
    pair = replicas(2, method="local_sgd", sync_steps=2)
    train(pair[0], 2.0, 3, 7)
    train(pair[1], 12.0, 40, 50)
    pair[0].manager.peers.together([replica.outer_steps for replica in pair])
    assert [replica.values() for replica in pair] == [[[pytest.approx((10 * 2 + 90 * 12) / 100)]]] * 2
    assert [replica.outcomes[0].weight for replica in pair] == [1, 1], "both have trained all steps"


def test_tokens_of_a_window_survive_a_copy_and_a_checkpoint(tmp_path):
    (trained,), (restored,), (resumed,) = (replicas(1, sync_steps=4) for _ in range(3))
    assert "masked_steps" not in trained.sync.stored.state_dict()
    train(trained, 2.0, 10, 30)
    restored.restore_copy(trained)
    dcp.save({"sync": trained.sync.stored.state_dict()}, checkpoint_id=tmp_path, no_dist=True)
    load(resumed, tmp_path)
    for replica in (trained, restored, resumed):
        train(replica, 2.0, 100)
    weights = {replica.sync.fragments[0].weight for replica in (trained, restored, resumed)}
    assert list(weights) == [pytest.approx(140 / 300)]


@pytest.mark.parametrize(("shares", "step"), [(2.0, 1.0), (0.125, 0.5)])
def test_error_feedback_damps_the_update_of_few_steps_but_not_that_of_few_tokens(shares, step):
    fragment = Fragment(
        OuterState(list(model().named_parameters()), functools.partial(torch.optim.SGD, lr=1), torch.device("cpu"))
    )
    fragment.state.feedback = ErrorFeedback(1, torch.device("cpu"), None)
    fragment.step(torch.tensor([0.01]) / fragment.divisor(torch.tensor(0.01), torch.tensor(shares)))
    assert fragment.state.globals[0].item() == pytest.approx(1 - step)


def with_frozen_layer(**options):
    layers = model((300, 2))
    layers[0].requires_grad_(False)
    return Replica(Peers(1).managers[0], layers, **options)


def test_frozen_parameters_are_neither_sent_nor_decayed():
    replica = with_frozen_layer(outer_optimizer=OuterOptimizer(optimizer="torch.optim.AdamW"))
    assert replica.join().bytes == 4 * (2 + 1) + TAIL
    frozen, trained = replica.values()
    assert frozen == [1.0] and trained[0] < 1


def test_frozen_parameter_that_changes_needs_the_option():
    refusing, syncing = with_frozen_layer(), with_frozen_layer(sync_frozen_parameters=True)
    for replica in (refusing, syncing):
        train(replica, 1.0, 100)
        replica.model[0].weight.mul_(2)
    assert syncing.join().bytes == 4 * (302 + 1) + TAIL
    with pytest.raises(ConfigError, match="sync_frozen_parameters must be true if frozen parameters change"):
        refusing.join()


def test_replicas_with_different_frozen_parameters_do_not_commit():
    peers, models = Peers(2), [model((3, 2)), model((3, 2))]
    models[1][0].weight.detach()[0, 0] = 2.0
    for each in models:
        each[0].requires_grad_(False)
    with pytest.raises(Differ):
        peers.together([Replica(*pair).join for pair in zip(peers.managers, models, strict=True)])


@pytest.mark.parametrize("delay", [0, 1])
@pytest.mark.parametrize(("cut", "steps"), [(1, [1, 4, 7]), (2, [2, 4, 7])])
def test_outer_steps_return_to_multiples_of_the_interval(run, cut, steps, delay):
    run.before(step=cut, replica=0, do=lambda replica: rank_of(replica.trainer).loop.sync.cut_window())
    run.train(
        ALONE,
        "training.steps=7",
        f"fault_tolerance.fragment_sync_delay={delay}",
        "fault_tolerance.fragment_update_alpha=0.5",
    )
    assert run.commits("step") == steps


def test_window_of_one_step_after_a_stop_has_no_second_outer_step_without_training(run):
    options = ALONE, CHECKPOINTS, "fault_tolerance.fragment_sync_delay=2", "fault_tolerance.fragment_update_alpha=0.5"
    run.train(*options, "training.steps=3")
    assert run.commits("step") == [3]
    run.train(*options, "training.steps=9")
    assert run.commits("step") == [4, 8, 9]


def test_momentum_does_not_move_the_weights_in_a_window_without_data(run):
    run.train("dataloader.infinite=false", "dataloader.lengths=[4,0]")
    expected = Reference().windows(shards={0: 0})
    expected.step = 8
    run.assert_weights(expected)
