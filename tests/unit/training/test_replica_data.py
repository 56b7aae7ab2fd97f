"""The positions that a replica remembers, returns to and reports."""

from itertools import islice
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.training.batches.replica_data import ReplicaData, SharedData
from tests.support.checkpoints import save
from tests.support.numbers import Numbers, load
from tests.support.stores import context_of


@pytest.fixture
def data():
    """Replica 0 of 2, which has committed 2 batches and drawn a third."""
    data = SharedData(
        Numbers(),
        SimpleNamespace(iterate=lambda _, loader: iter(loader)),
        context_of(),
        CommittedBatches(2, 0),
        drawn=0,
    )
    for count in (1, 2):
        next(data.batches)
        data.consumed.counts[0] = count
        data.report_position(count, data.batches.own.position())
    next(data.batches)
    return data


def test_skipped_batches_are_reported_from_the_committed_position(data):
    reported = []
    data.loaders.report_skipped_batches = lambda start, end, reason: reported.append((start.state, end.state))
    data.report_skipped(data.batches.own.position(), "spike")
    assert reported == [(2, 3)]


def test_batches_of_a_sync_delay_are_read_again_after_a_dropped_window(data):
    sent = data.batches.own.position()
    next(data.batches)
    data.batches.drop_after(sent)
    assert next(data.batches) == 3


def test_replica_that_takes_over_a_checkpoint_gets_its_shard_back(data):
    data.consumed.owners.by_shard[0] = 1
    assert data.loader_states_for_peers() == {}
    data.give_back([0])
    assert list(data.loader_states_for_peers()) == [0]


def test_order_to_skip_reaches_a_healing_peer(data):
    data.skip(5)
    peer = CommittedBatches(2, 1)
    peer.load_state_dict(data.consumed.state_dict())
    assert peer.skip_until == [7, 5]


def test_copy_has_already_skipped_the_data():
    loader = Numbers()
    data = ReplicaData(loader, SimpleNamespace(skip=lambda batches, count, *_: islice(batches, count)))
    table = StateTable(data.parts())
    copy = table.save(StateScope.OWN_COPY)
    data.skip(5)
    table.load(StateScope.OWN_COPY, copy)
    data.train(next, iter(loader))
    assert loader.next == 1


@pytest.mark.parametrize(("within_window", "trained"), [(True, [2, 0]), (False, [2, 3])])
def test_window_of_another_replicas_checkpoint_does_not_count_as_trained(
    data, tmp_path, one_rank, within_window, trained
):
    (part,) = (each for each in data.parts() if each.name == "trained")
    part.load([2, 3])
    data.take_over_checkpoint(within_window=within_window)
    data.batches.resume = Mock()
    data.resume(save(tmp_path, 5), outer_step=1, within_window=within_window)
    data.batches.resume.assert_called_once_with({}, trained, within_window=within_window)


def reader_of_both_shards():
    """Replica 0 of 2, whose absent peer's shard is the least-read one."""
    consumed = CommittedBatches(2, 0)
    consumed.counts = [36, 12]
    consumed.owners.by_shard = [0, 0]
    loaders = SimpleNamespace(iterate=lambda _, loader: iter(loader), batches=load)
    return SharedData(Numbers(), loaders, context_of(), consumed, drawn=0)


@pytest.mark.parametrize(
    ("healed", "batches", "takes_over", "committed"),
    [(True, 6, False, [43, 12]), (True, 0, False, [36, 13]), (False, 6, False, [36, 19]), (True, 6, True, [36, 13])],
)
def test_resumed_window_commits_the_batches_in_the_weights(tmp_path, one_rank, healed, batches, takes_over, committed):
    saved = reader_of_both_shards()
    saved.begin_window()
    if healed:
        saved.batches.rejoin()  # before 0.5.0, it then read its own shard
    list(islice(saved.batches, batches))

    data = reader_of_both_shards()
    StateTable(data.parts()).load(StateScope.CHECKPOINT, StateTable(saved.parts()).save(StateScope.CHECKPOINT))
    if takes_over:
        data.take_over_checkpoint(within_window=True)
    data.resume(save(tmp_path, 5, positions=saved.loader_states()), outer_step=1, within_window=True)
    next(data.batches)
    tail = torch.zeros(data.consumed.size)
    data.consumed.write(tail, data.batches.present.shard, data.batches.present.drawn)
    data.consumed.read(tail)
    assert data.committed_batches == committed
