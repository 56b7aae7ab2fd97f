"""Who reads which shard, as replicas come and go."""

from hypothesis import given
from hypothesis import strategies as st

from monarch_titan.rank.data_position import AWAY_OUTER_STEPS, AWAY_STEPS, ShardOwners, patience


def after(*outer_steps: str, patience: int = 2) -> list[int]:
    """Shard -> its reader after outer steps, each given as the digits of the replicas that took part."""
    readers = ShardOwners.initial(4)
    for there in outer_steps:
        readers.note([str(replica) in there for replica in range(4)], patience)
    return readers.by_shard


def test_each_reads_its_own():
    assert after("0123") == [0, 1, 2, 3]


def test_shard_of_one_that_is_soon_back_is_left_alone():
    assert after("0123", "013", "0123") == [0, 1, 2, 3]


def test_shard_of_one_that_stays_away_is_read_by_the_one_with_fewest():
    assert after("013", "013") == [0, 1, 0, 3]
    assert after("13", "13") == [1, 1, 3, 3]


def test_reader_stays_as_long_as_it_is_not_away_for_long_itself():
    assert after("013", "013", "13", "013") == [0, 1, 0, 3]
    assert after("013", "013", "13", "13") == [1, 1, 3, 3]


def test_one_that_comes_back_reads_its_own():
    assert after("013", "013", "0123") == [0, 1, 2, 3]


def test_patience_is_a_time_to_come_back_in():
    assert patience(1) == AWAY_STEPS
    assert patience(20) == AWAY_OUTER_STEPS


@given(st.lists(st.sets(st.integers(0, 3), min_size=1)), st.integers(1, 4))
def test_whoever_takes_part_reads_its_own_and_nobody_is_given_what_is_not_there(outer_steps, patience):
    readers = ShardOwners.initial(4)
    for there in outer_steps:
        readers.note([replica in there for replica in range(4)], patience)
        assert all(readers.by_shard[replica] == replica for replica in there)
        assert sorted(shard for replica in range(4) for shard in readers.of(replica)) == [0, 1, 2, 3]
        # Nobody reads for others who has been away for that long.
        assert all(readers.missed[reader] < patience for reader in readers.by_shard)


def test_shard_moves_from_a_replica_with_other_data_to_one_whose_data_has_ended():
    owners, present = ShardOwners.initial(4), [True, True, True, False]
    owners.note(present, 1, [False] * 4)
    assert owners.by_shard == [0, 1, 2, 0]
    owners.note(present, 1, [False, False, True, False])
    assert owners.by_shard == [0, 1, 2, 2]
    owners.note(present, 1, [False, True, True, False])
    assert owners.by_shard == [0, 1, 2, 2], "a reader keeps its last shard"
