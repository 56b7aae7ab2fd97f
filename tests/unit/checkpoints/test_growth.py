"""The costs of a checkpoint grow with the replicas, and not with their square."""

import pytest

from monarch_titan.checkpoints.folder.positions import ledger
from monarch_titan.checkpoints.folder.resume_choice import newest
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import read_positions, verified
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.training.saving.rank_files import MAX_SHARES
from tests.support.checkpoints import save
from tests.support.many_replicas import STEP, measure, save_all


@pytest.mark.slow
def test_ten_times_the_replicas_cost_at_most_twelve_times_as_much(tmp_path):
    few, many = (measure(tmp_path / str(replicas), replicas) for replicas in (8, 80))
    assert {name: round(many[name] / few[name], 1) for name in few if many[name] > 12 * few[name]} == {}


@pytest.mark.parametrize("rank", [0, 1])
def test_each_of_many_replicas_has_all_shares_and_all_positions(tmp_path, rank):
    save_all(run := RunFolder(tmp_path), 11, rank)
    owners = set()
    for replica in range(11):
        step_dir = run.step_dir(replica, STEP)
        shares = [name for name in verified(step_dir)[0].files if "share" in name]
        assert [(step_dir / name).stat().st_nlink for name in shares] == [11] * MAX_SHARES
        assert read_positions(step_dir, 0).keys() == set(range(11))
        if any(step_dir.glob("*share*.note")):
            owners.add(replica)
    assert owners == [{0, 1, 2, 3, 4, 5, 6, 7}, {8, 9, 10, 0, 1, 2, 3, 4}][rank]


def test_positions_that_the_first_replica_lacks_are_read_from_their_reader(tmp_path):
    folders = RunFolder(tmp_path).all_checkpoints(3)
    save(folders[0], 20, replicas=3, positions={0: {20: "a"}, 1: {10: "late"}, 2: {20: "c"}})
    save(folders[1], 20, replicas=3, positions={1: {20: "b"}})
    save(folders[2], 20, replicas=3, positions={2: {20: "known"}, 0: {22: "uncommitted"}})
    found = ledger(folders, newest(folders)).of(range(3))
    assert [found[shard][1][20] for shard in range(3)] == ["a", "b", "c"]
    assert 22 not in found[0][1]
    assert ledger(folders, newest(folders), of_all=True).of([0])[0][1][22] == "uncommitted"


def test_launch_omits_only_the_positions_that_the_replica_loads():
    positions = DataLedger.restored({0: {0: {0: {5: "a"}, 1: {5: "b"}, 2: {5: "c"}}}})
    assert positions.for_launch(1, (), loads=True).keys() == {1}
    assert positions.for_launch(1, ()).keys() == {0, 1, 2}
    positions.record(2, 0, 9, "newer", reader=2)
    assert positions.for_launch(1, (), loads=True).keys() == {1, 2}
