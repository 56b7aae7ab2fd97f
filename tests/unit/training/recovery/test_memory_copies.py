"""Copies in host memory: when a rank writes them, and which one it restores."""

import gc
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from monarch_titan.control import events
from monarch_titan.control.in_memory_checkpoint_rules import CopyLost, CopySchedule, automatic_interval
from monarch_titan.control.recovery_sources import NextQuorum, OwnCopy, RecoverySources
from monarch_titan.control.trainer_reports import CopyKept
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.rank.data_position import CommittedBatches, ShardBatches, ShardReader
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.snapshots.memory_file import WriterMemory
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.snapshots.store_client import WrittenSnapshot
from monarch_titan.training.recovery import in_memory_checkpoints, recovery
from tests.support.stores import context_of, memory_bytes


class Rank:
    """A trainer whose state is one weight, which equals its step. It is also its own clock, table and contents."""

    def __init__(self, interval=1, rejoin=None, order=None):
        self.monarch = Monarch(num_replicas=2)
        self.monarch.recovery.copy_interval = interval
        self.passes_all_steps = False
        self.step, self.committed, self.weight, self.sync, self.reports = 0, False, torch.zeros(1), ReplicaSync(), []
        context = context_of(report=self.reports.append, sources=RecoverySources(order) if order else RecoverySources())
        self.writer = SnapshotWriter(context, self.monarch)
        self.copies = in_memory_checkpoints.InMemoryCheckpoints(
            context, self.monarch, self, self.sync, self.writer, self, torch.device("meta"), has_user_code=False
        )
        self.recovery = recovery.StateRecovery(context, self.monarch, self, self, self.sync, self.writer.slots, rejoin)
        self.recovery.load()

    def is_healthy(self):
        return bool(self.weight.isfinite())

    def capture(self):
        return Snapshot({"weight": self.weight})

    def full_bytes(self, snapshot, at_outer_steps):
        return 2**21

    def load(self, use, parts):
        self.step = int(self.weight.copy_(parts["weight"]))

    def train(self, steps):
        for _ in range(steps):
            self.writer.before_update()
            self.weight += 1
            self.step += 1
            self.copies.between_steps()
        self.writer.finish()
        return self

    def restarted(self, min_step=0, peer=None):
        own = OwnCopy(location=self.reports[0].location, min_step=min_step)
        if peer is None:
            return Rank(order=(own,))
        return Rank(rejoin=Mock(settled_peer=lambda: peer), order=(own, NextQuorum()))

    def copied(self):
        return [report.step for report in self.reports if isinstance(report, CopyKept)]


@pytest.fixture
def host(new_store, monkeypatch):
    """Give ranks a host, and return a function that replaces it."""
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    new_store()
    return new_store


def test_optimizer_step_waits_for_a_slow_copy(host, monkeypatch):
    fast = WriterMemory.write
    monkeypatch.setattr(WriterMemory, "write", lambda *args: threading.Event().wait(0.1) or fast(*args))
    assert Rank(interval=4).train(8).restarted().step == 5


def test_parameters_that_are_not_finite_are_not_copied(host):
    rank = Rank().train(3)
    rank.weight.fill_(torch.nan)
    assert rank.train(5).restarted().step == 3


def test_ranks_restore_the_newest_step_that_all_have(host, monkeypatch):
    rank = Rank().train(6)
    behind = lambda own: {each for each in own if each.step < 6} if isinstance(own, set) else own  # noqa: E731
    monkeypatch.setattr(recovery, "from_all_ranks", lambda own: [own, behind(own)])
    assert rank.restarted().step == 5


@pytest.mark.parametrize(("outer_step", "lineage", "step"), [(0, "", 3), (1, "", 0), (0, "other", 0)])
def test_copy_is_restored_only_at_the_outer_step_of_the_peers(host, outer_step, lineage, step):
    back = Rank().train(3).restarted(peer=SimpleNamespace(outer_step=outer_step, lineage=lineage))
    assert back.step == step
    if not step:
        back.recovery.report_healing()
    (used,) = (each for each in back.reports if isinstance(each, events.SourceUsed))
    expected = ("own copy", {}) if step else ("outer step", {"own copy": "the peers have taken an outer step since"})
    assert (used.source, used.passed_over) == expected


def test_replica_never_starts_from_scratch_instead_of_its_copy(host):
    rank = Rank().train(3)
    rank.writer.slots.keep_only([])
    with pytest.raises(CopyLost):
        rank.restarted()


def test_copies_that_do_not_fit_are_turned_off_with_one_line_before_the_first_is_written(host, monkeypatch):
    host(free=2**21 + 2**20)  # enough for one of the two slots
    monkeypatch.setattr(WriterMemory, "write", lambda *_: pytest.fail("written"))
    rank, summary = Rank().train(10), RunSummary()
    (off,) = rank.reports
    summary(off)
    summary(off)
    (note,) = summary.notes
    assert note.text.startswith("in-memory checkpoints are off for replica 0: they need")


def test_copies_that_keep_failing_are_turned_off_and_freed(host, monkeypatch):
    store, rank = host(), Rank().train(3)
    monkeypatch.setattr(WriterMemory, "write", Mock(side_effect=OSError("no luck")))
    assert rank.train(2).restarted().step == 3, "the complete copy is not overwritten"
    assert rank.train(2).reports[-1].reason == "OSError: no luck" and memory_bytes(store) == 0


def test_only_consecutive_failures_turn_copies_off(host, monkeypatch):
    rank = Rank().train(1)
    for _ in range(in_memory_checkpoints.TRIES):
        with monkeypatch.context() as patch:
            patch.setattr(WriterMemory, "write", Mock(side_effect=OSError))
            rank.train(1)
        rank.train(1)
    assert rank.restarted().step == rank.step


@pytest.mark.parametrize("steps", [3, 4])
@pytest.mark.parametrize("restored", [False, True])
def test_first_copy_of_an_attempt_spares_the_newest_of_the_one_before(host, monkeypatch, steps, restored):
    first = Rank().train(steps)
    second = first.restarted(peer=None if restored else SimpleNamespace(outer_step=1, lineage=""))
    monkeypatch.setattr(WriterMemory, "write", Mock(side_effect=OSError))
    assert second.train(1).copied() == []
    assert first.restarted(min_step=steps).step == steps


def test_no_copy_is_taken_during_an_exchange_even_for_a_checkpoint(host, monkeypatch):
    rank = Rank().train(2)
    monkeypatch.setattr(ReplicaSync, "exchanging", True)
    rank.train(1).copies.for_checkpoint()[1].result(60)
    assert rank.restarted().step == 2


def test_automatic_interval_follows_the_cost_of_copies(host, monkeypatch):
    rank, taken = Rank(interval=None), []
    rank.capture = lambda: taken.append(rank.step) or Snapshot({"weight": rank.weight})
    rank.writer.take_delay = lambda: 0.0
    monkeypatch.setattr(in_memory_checkpoints, "time", SimpleNamespace(monotonic=lambda: rank.step + 0.1 * len(taken)))
    rank.train(100)
    assert taken[-1] - taken[-2] == automatic_interval(0.1, 1) == 15


def test_on_a_gpu_the_interval_follows_the_whole_step_after_a_copy(host, monkeypatch):
    """The host is never delayed, but the step after a copy takes 1.1 s instead of 1."""
    rank = Rank(interval=None)
    rank.copies._on_gpu, rank.copies._trial_interval, rank.copies._automatic = True, 2, 2
    rank.writer.take_delay = lambda: 0.0
    rank.copies._context.progress.take_durations = lambda: [1.1, *[1.0] * (rank.copies._steps - 1)]
    monkeypatch.setattr(in_memory_checkpoints, "time", SimpleNamespace(monotonic=lambda: rank.step))
    *_, before, last = rank.train(100).copied()
    assert last - before == automatic_interval(0.1, 1) == 15


def test_first_outer_step_gets_a_copy_even_if_the_interval_is_longer_than_a_window(host, monkeypatch):
    monkeypatch.setattr(ReplicaSync, "window", 10)
    monkeypatch.setattr(in_memory_checkpoints, "automatic_interval", lambda *_: 25)
    rank = Rank(interval=None)
    for step in range(1, 41):
        rank.committed = step % 10 == 0
        rank.train(1)
    assert [step for step in rank.copied() if step >= 10] == [10, 40]


def test_copies_go_on_while_a_checkpoint_is_written_from_one_of_them(host):
    store, rank = host(), Rank().train(3)
    size, written = memory_bytes(store), rank.copies.for_checkpoint()[1].result(60)
    assert rank.train(5).copied()[-1] == 8 and rank.restarted().step == 8
    assert written.memory.tensor(written.blocks[0]).view(torch.float32) == 3 and memory_bytes(store) == size
    rank.copies.release(written)
    assert sorted(each.step for each in rank.train(2).writer.slots.find(0, written.label.writer, ())) == [9, 10]


def test_users_code_after_a_checkpoint_changes_only_the_copy_that_follows(host, monkeypatch):
    fast, rank = WriterMemory.write, Rank().train(3)
    monkeypatch.setattr(WriterMemory, "write", lambda *args: threading.Event().wait(0.1) or fast(*args))
    for step in (4, 5):  # in either order of the slots
        rank.step, rank.copies._has_user_code = step, True
        rank.weight.fill_(step)
        written = rank.copies.for_checkpoint()[1]
        rank.weight.fill_(70)  # as in on_validation
        rank.copies.between_steps()
        rank.writer.finish()
        assert written.result().memory.tensor(written.result().blocks[0]).view(torch.float32) == step
        assert rank.restarted().step == 70
        rank.copies.release(written.result())
        rank.train(1)


def test_copies_leave_no_garbage(host):
    gc.collect()
    of_other_tests = [each for each in gc.get_objects() if type(each) is WrittenSnapshot]
    gc.disable()  # as TorchTitan does
    try:
        rank = Rank().train(20)
        assert (
            sum(type(each) is WrittenSnapshot for each in gc.get_objects()) <= len(of_other_tests) + 2
            and rank.step == 20
        )
    finally:
        gc.enable()


@pytest.mark.parametrize("room", [True, False])
def test_checkpoint_without_copies_has_a_snapshot_of_its_own_if_there_is_room(host, room):
    store, rank = host(free=2**20 if room else 4), Rank(interval=0).train(3)
    staged = rank.copies.for_checkpoint()
    assert bool(staged) == room and rank.copied() == []
    if room:
        written = staged[1].result(60)
        assert memory_bytes(store) > 0
        rank.copies.release(written)
    assert memory_bytes(store) == 0


class Counter:
    """A dataloader of (shard, index)."""

    def __init__(self, shard):
        self.shard, self.index = shard, 0

    def __iter__(self):
        while True:
            self.index += 1
            yield self.shard, self.index - 1

    def state_dict(self):
        return self.index

    def load_state_dict(self, index):
        self.index = index


def test_window_in_the_shard_of_an_absent_replica_continues():
    seen = CommittedBatches(2, 0)
    seen.counts, seen.owners.by_shard = [20, 10], [0, 0]
    old, new = (
        ShardReader(ShardBatches(Counter(0)), seen, lambda shard: ShardBatches(Counter(shard), shard=shard))
        for _ in range(2)
    )
    old.begin_window()
    assert next(old) == (1, 10)
    new.load_state_dict(old.state_dict())
    assert next(new) == (1, 11) and new.present.began == 10
    seen.counts = [20, 30]
    new.begin_window()
    assert next(new) == (0, 20)


@pytest.mark.parametrize(
    ("given", "chosen", "replicas", "steps"),
    [
        (None, 4, 2, [5, 10, 15, 20, 25, 30]),
        (None, 3, 2, [4, 8, 10, 14, 18, 20, 24, 28, 30]),
        (None, 7, 2, [10, 20, 30]),
        (None, 11, 2, [10, 30]),
        (None, 11, 1, [11, 22]),
        (7, 3, 2, [7, 14, 21, 28]),
        (11, 3, 2, [11, 22]),
    ],
)
def test_automatic_interval_follows_the_windows(host, given, chosen, replicas, steps):
    rank, taken = Rank(interval=given).train(1), []
    rank.monarch.num_replicas, rank.copies._automatic = replicas, chosen
    rank.sync.window = 10
    for step in range(1, 31):
        rank.copies._steps, rank.committed = step - max(taken, default=0), step % 10 == 0
        rank.copies._has_outer_step = step > 10
        taken += [step] * rank.copies._is_due()
    assert taken == steps


@pytest.mark.parametrize("window", [0, 1, 20, 23])
@pytest.mark.parametrize("has_peers", [False, True])
def test_copies_are_as_frequent_as_the_estimate_says_and_no_more_than_their_cost_allows(window, has_peers):
    for automatic in range(1, 50):
        schedule, taken = CopySchedule.of(None, automatic, window=window, has_peers=has_peers), [0]
        for step in range(1, 10_000):
            if schedule.is_due(step - taken[-1], window_ended=window > 0 and step % window == 0):
                taken.append(step)
        assert taken[-1] / (len(taken) - 1) == pytest.approx(schedule.mean_interval, rel=0.002)
        assert automatic <= schedule.mean_interval < 2 * automatic


def test_controller_learns_of_a_copy_in_the_step_that_writes_it(host):
    assert Rank(interval=4).train(6).copied() == [1, 5]


def test_copy_from_before_the_checkpoint_is_not_restored(host):
    with pytest.raises(CopyLost):
        Rank().train(3).restarted(min_step=4)


@pytest.mark.parametrize("vote", [0, 2], ids=["still writes", "has wrong numbers"])
def test_no_copy_is_overwritten_against_the_vote_of_another_rank(host, monkeypatch, vote):
    def all_reduce(votes, operation):
        assert operation == torch.distributed.ReduceOp.MAX
        votes[vote] = 1

    rank = Rank().train(2)
    rank.copies._device = torch.device("cpu")
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    monkeypatch.setattr(torch.distributed, "all_reduce", all_reduce)
    assert rank.train(2).restarted().step == 2
