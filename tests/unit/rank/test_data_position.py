"""Batches and their counts: from any position that is known, and what everybody has drawn in one sum."""

from unittest.mock import Mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.rank.data_position import AWAY_OUTER_STEPS, KEPT_STATES, CommittedBatches, ShardBatches, ShardReader
from tests.support.numbers import Numbers, load, shards


def draw(batches, count):
    return [next(batches) for _ in range(count)]


# Where a rank is


def test_batches_are_counted():
    batches = ShardBatches(Numbers())
    assert draw(batches, 3) == [0, 1, 2]
    assert batches.drawn == 3


@pytest.mark.parametrize("mark", [{}, {"dp_rank_2": b""}])
def test_mark_without_the_readers_position_is_an_error(mark):
    batches = ShardBatches(Mock(state_dict=lambda: {"dp_rank_1": b""}), loader_states={4: mark})
    with pytest.raises(RuntimeError, match="must be that of data rank 1"):
        batches.seek(4)


def test_a_replica_that_has_read_too_far_goes_back():
    batches = ShardBatches(Numbers())
    draw(batches, 4)
    batches.remember(batches.position())
    draw(batches, 3)
    batches.seek(4)
    assert (batches.drawn, draw(batches, 2)) == (4, [4, 5])


def test_a_relaunched_replica_leaves_out_what_was_seen_after_its_last_known_position():
    loader = Numbers()
    batches = ShardBatches(loader, loader_states={4: 4, 8: 8})
    batches.seek(10)
    assert (batches.drawn, draw(batches, 2)) == (10, [10, 11])


def test_a_relaunched_replica_takes_an_earlier_position_where_the_newest_was_seen_by_nobody():
    batches = ShardBatches(Numbers(), loader_states={4: 4, 8: 8})
    batches.seek(4)
    assert draw(batches, 1) == [4]


def test_replay_jumps_to_a_position_that_arrives_late():
    batches = ShardBatches(Numbers())
    batches.seek(1000, lambda: {999: 5999, 1001: 0} if batches.drawn >= 3 else {})
    assert (batches.drawn, draw(batches, 1)) == (1000, [6000])


def test_the_beginning_of_the_shard_is_always_a_position():
    batches = ShardBatches(Numbers(), loader_states={8: 8})
    batches.seek(2)
    assert draw(batches, 1) == [2]


def test_a_dataloader_that_resumed_is_counted_from_there():
    loader = Numbers()
    loader.load_state_dict(6)
    batches = ShardBatches(loader, 6)
    draw(batches, 2)
    batches.seek(6)
    assert draw(batches, 1) == [6]
    with pytest.raises(RuntimeError, match="no position in the data is known at or before batch 5"):
        batches.seek(5)


def test_nothing_happens_where_we_already_are():
    made = []
    batches = ShardBatches(Numbers(), iterate=lambda loader: made.append(loader) or iter(loader))
    draw(batches, 2)
    batches.seek(2)
    assert draw(batches, 1) == [2] and len(made) == 1


def test_an_iterator_is_made_anew_after_a_jump():
    loader, made = Numbers(), []

    def make(loader):
        made.append(loader.next)
        return iter(loader)

    batches = ShardBatches(loader, loader_states={5: 5}, iterate=make)
    draw(batches, 2)
    batches.seek(5)
    draw(batches, 1)
    assert made == [0, 5]


def test_what_an_earlier_life_knew_of_later_batches_is_not_where_this_one_stands():
    batches = ShardBatches(Numbers(), loader_states={4: 4, 8: 8})
    batches.seek(5)
    assert batches.loader_states == {0: 0, 4: 4, 5: 5}


def test_memory_does_not_grow_with_the_run():
    batches = ShardBatches(Numbers())
    for _ in range(50):
        draw(batches, 1)
        batches.remember(batches.position())
    assert len(batches._loader_states) == KEPT_STATES


def test_the_end_of_the_data_is_the_end():
    batches = ShardBatches(Numbers(end=2))
    draw(batches, 2)
    with pytest.raises(StopIteration):
        next(batches)


# What the global parameters have seen

COUNTS = st.integers(min_value=0, max_value=2**40)


@given(st.lists(COUNTS, min_size=1, max_size=8))
def test_counts_survive_a_float32_sum(drawn):
    seen = [CommittedBatches(len(drawn), replica) for replica in range(len(drawn))]
    tails = [torch.zeros(each.size) for each in seen]
    for replica, (each, tail) in enumerate(zip(seen, tails, strict=True)):
        each.write(tail, replica, drawn[replica])
    total = torch.stack(tails).sum(0)
    for each in seen:
        each.read(total)
        assert each.counts == drawn


def committed(*outer_steps: dict[int, int], replica: int = 0) -> CommittedBatches:
    """What a replica knows after outer steps of members who have drawn so much of their own shards."""
    seen = CommittedBatches(3, replica)
    for members in outer_steps:
        tail = torch.zeros(seen.size)
        for member, drawn in members.items():
            CommittedBatches(3, member).write(tail, member, drawn)
        seen.read(tail)
    return seen


def test_replica_that_is_not_in_the_quorum_keeps_its_count():
    assert committed({0: 7, 1: 8, 2: 9}, {1: 10}).counts == [7, 10, 9]


def test_lineage_tells_states_apart_that_came_about_differently():
    first, all_, some = {0: 10, 1: 10, 2: 10}, {0: 20, 1: 20, 2: 20}, {0: 20, 1: 20}
    assert committed(first, all_).lineage == committed(first, all_).lineage
    lineages = [committed(*steps).lineage for steps in ([], [first], [first, all_], [first, some], [all_, first])]
    assert len(set(lineages)) == 5
    later = {0: 30, 1: 30, 2: 30}
    assert committed(first, all_, later).lineage != committed(first, some, later).lineage


def test_everything_is_healed_with_the_state():
    peer, seen = committed(*AWAY), CommittedBatches(3, 2)
    seen.load_state_dict(peer.state_dict())
    assert (seen.counts, seen.lineage, seen.owners) == (peer.counts, peer.lineage, peer.owners)


def test_saved_counts_share_no_list_with_their_source_or_their_reader():
    source = CommittedBatches(2, 0)
    reader = CommittedBatches(2, 1)
    state = source.state_dict()
    reader.load_state_dict(state)
    for each in (source, reader):
        each.owners.swap(0, 1)
        assert state["readers"] == [0, 1]


# Shards of those who stay away

AWAY = ({0: 10, 1: 10, 2: 10}, *({0: 10 * window, 1: 10 * window} for window in range(2, 2 + AWAY_OUTER_STEPS)))
"""Replica 2 is there once and then no more."""


def windows(data, seen, count):
    """Shard and first batch of each of the next windows of 10, of replica 0 alone."""
    found = []
    for _ in range(count):
        data.begin_window()
        found.append((data.present.shard, draw(data, 10)[0]))
        tail = torch.zeros(seen.size)
        seen.write(tail, data.present.shard, data.present.drawn)
        seen.read(tail)
    return found


def test_orphaned_shards_resume_at_committed_position_least_read_first():
    seen = committed(*AWAY)
    assert seen.counts == [40, 40, 10]
    data = shards(seen)
    data.own.seek(40)
    assert windows(data, seen, 4) == [(2, 10), (2, 20), (2, 30), (0, 40)]


def test_nothing_that_is_another_s_to_read_counts():
    seen = committed(*AWAY, replica=2)
    data = shards(seen, 2)
    data.rejoin()
    assert draw(data, 3) == [10, 11, 12]
    tail = torch.zeros(seen.size)
    seen.write(tail, 2, data.own.drawn)
    CommittedBatches(3, 0).write(tail, 0, 50)
    reader = committed(*AWAY)
    reader.write(tail, 2, 20)
    seen.read(tail)
    assert seen.counts == [50, 40, 20]
    data.begin_window()
    assert draw(data, 1) == [20], "it goes on after what has been read for it"


def test_one_that_is_back_reads_its_own():
    seen = committed(*AWAY)
    data = shards(seen)
    data.own.seek(40)
    windows(data, seen, 1)
    tail = torch.zeros(seen.size)
    seen.write(tail, 2, data.present.drawn)
    CommittedBatches(3, 2).write(tail[:], 1, 0)
    seen.read(tail)
    data.begin_window()
    assert data.present is data.own
    assert data.loader_states().keys() == {0}


def test_one_that_was_cut_off_goes_on_behind_what_others_have_read_for_it():
    seen = CommittedBatches(3, 2)
    positions = KnownPositions()
    data = ShardReader(ShardBatches(Numbers(), shard=2), seen, None, positions)
    draw(data, 3)
    seen.load_state_dict(committed(*AWAY).state_dict() | {"counts": [40, 40, 1000]})
    positions.learn({2: {998: 998}})
    passed = data.own._dataloader = Counting(data.own._dataloader)
    data.rejoin()
    assert draw(data, 1) == [1000]
    assert passed.drawn <= 3


class Counting:
    """A dataloader that counts what is drawn, whatever it is for."""

    def __init__(self, loader):
        self._loader, self.drawn = loader, 0

    def __iter__(self):
        for batch in self._loader:
            self.drawn += 1
            yield batch

    def state_dict(self):
        return self._loader.state_dict()

    def load_state_dict(self, state):
        self._loader.load_state_dict(state)


def test_window_of_what_others_have_left_is_resumed_in_its_middle():
    seen = committed(*AWAY)
    data = shards(seen)
    data.own.seek(40)
    data.begin_window()
    assert draw(data, 4) == [10, 11, 12, 13]
    loader_states, again = data.loader_states(), ShardReader(ShardBatches(Numbers(), 40, shard=0), seen, load, {})
    again._positions.learn(loader_states)
    again.resume(loader_states)
    assert (again.present.began, draw(again, 1)) == (10, [14])


def delayed_windows(data, seen, count):
    """Return (shard, batch) of windows of 10 batches, whose position is sent 2 batches before their end."""
    found = []
    for _ in range(count):
        batches, tail = draw(data, 8), torch.zeros(seen.size)
        position = data.present.position()
        seen.write(tail, position.shard, position.drawn)
        found += [(position.shard, batch) for batch in batches + draw(data, 2)]
        seen.read(tail)
        data.present.remember(position)
        data.begin_window()
    return found


@pytest.mark.parametrize("before", range(1, 6))
@pytest.mark.parametrize("source", ["copy", "checkpoint"])
def test_loaded_state_continues_every_shard_after_the_batches_of_a_sync_delay(source, before):
    seen = CommittedBatches(3, 0)
    seen.owners.by_shard, seen.owners.missed = [0, 0, 0], [0, 9, 9]
    data = shards(seen)
    delayed_windows(data, seen, before)
    again, loaded = data, CommittedBatches(3, 0)
    loaded.load_state_dict(seen.state_dict())
    for _ in range(2):  # the second time, from a replica that has not opened all its shards
        saved = again
        if source == "copy":
            (again := shards(loaded)).load_state_dict(saved.state_dict())
        else:
            own = ShardBatches(Numbers(), shard=0)
            own.seek(saved.own.drawn)
            (again := ShardReader(own, loaded, load, KnownPositions(saved.loader_states()))).resume(
                saved.loader_states(), saved.trained()
            )
    assert delayed_windows(again, loaded, 6) == delayed_windows(data, seen, 6)


def test_batches_that_healing_has_undone_are_not_in_the_weights():
    seen = CommittedBatches(3, 0)
    seen.owners.by_shard, seen.owners.missed = [0, 0, 0], [0, 9, 9]
    data = shards(seen)
    delayed_windows(data, seen, 3)
    (again := shards(seen)).load_state_dict(data.state_dict())
    assert again.trained() == [10, 10, 10]
    assert again.loader_states()[2].keys() == {8, 10}, "a shard that is not open yet needs no replay"
    for each in (data, again):
        each.rejoin()
        assert each.trained() == [8, 8, 8]


@pytest.mark.parametrize("before", [3, 4, 5])
@pytest.mark.parametrize("from_copy", [False, True])
def test_dropped_window_returns_every_shard_to_its_committed_batch(before, from_copy):
    seen = CommittedBatches(3, 0)
    seen.owners.by_shard = [0, 0, 0]
    data = shards(seen)
    delayed_windows(data, seen, before)
    if from_copy:
        state = data.state_dict()
        data = shards(seen)
        data.load_state_dict(state)
    draw(data, 8)
    sent = data.present.position()
    draw(data, 2)
    seen.counts[sent.shard] = sent.drawn
    data.drop_after(sent)
    expected = set(enumerate(seen.counts))
    data.begin_window()
    assert expected <= set(delayed_windows(data, seen, 6)[::10])


def test_uncommitted_batches_of_a_loaded_state_are_forgotten_with_their_shard():
    seen = CommittedBatches(2, 0)
    data = shards(seen)
    data.resume({}, trained=[2, 2])
    assert data.trained() == [2, 0]


@pytest.mark.parametrize("from_copy", [False, True])
def test_batches_from_before_a_shard_is_given_back_are_read_again(from_copy):
    seen = committed(*AWAY, replica=2)
    data = shards(seen, 2)
    data.rejoin()
    draw(data, 3)
    if from_copy:
        state = data.state_dict()
        data = shards(seen, 2)
        data.load_state_dict(state)
    seen.owners.give_back(2)
    data.begin_window()
    assert next(data) == 10


# Data that ends


def commit_ends(seen, ends):
    """Commit an outer step in which each given replica has read 5 batches of its shard, to its end or not."""
    tail = torch.zeros(seen.size)
    for replica, ended in ends.items():
        CommittedBatches(2, replica, finite=True).write(tail, replica, 5, ended)
    return seen.read(tail)


def test_run_ends_with_its_last_shard_even_after_healing():
    peer, healed = (CommittedBatches(2, replica, finite=True) for replica in (0, 1))
    assert not commit_ends(peer, {0: True, 1: False}).ends
    healed.load_state_dict(peer.state_dict())
    assert commit_ends(healed, {1: True}).ends


def test_ended_shard_is_not_chosen_although_it_is_the_least_read():
    seen = CommittedBatches(2, 0, finite=True)
    seen.load_state_dict(seen.state_dict() | {"counts": [0, 9], "readers": [0, 0], "ended": [True, False]})
    data = ShardReader(ShardBatches(Numbers()), seen, load)
    data.begin_window()
    assert (data.present.shard, data.present.drawn) == (1, 9)


def test_end_of_a_shard_drops_the_partial_step_and_is_undone_by_seeking_back():
    batches = ShardBatches(Numbers())
    draw(batches, 4)
    start = batches.position()
    draw(batches, 1)
    batches.rewind_and_end(start)
    assert (batches.position().drawn, batches.position().state, batches.position().ended) == (4, 4, True)
    batches.seek(2)
    assert not batches.position().ended
