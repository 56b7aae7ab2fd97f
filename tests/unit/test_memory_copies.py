"""Copies in host memory: the store, the slots, and a rank's decisions."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from monarch_titan.control import events
from monarch_titan.control.copies import CopyLost, automatic_interval
from monarch_titan.monitor.committed_tokens import CommittedTokens
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.options.sections import Monarch
from monarch_titan.training import copy_state
from monarch_titan.training.context import ReplicaContext
from monarch_titan.training.copy_slots import RankSlots, Snapshot
from monarch_titan.training.copy_store import CopyStore, Label, request, socket_path
from monarch_titan.training.data_position import Batches, CommittedBatches, Shards
from monarch_titan.training.state import copies
from monarch_titan.training.state.host_memory import cgroup_headroom
from monarch_titan.training.sync.diloco import OuterSync
from monarch_titan.upstream import LOOPBACK


@pytest.fixture
def new_store():
    with contextlib.ExitStack() as stack:

        def new(shared=False, free=2**30):
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))  # socket paths must be short
            return stack.enter_context(contextlib.closing(CopyStore(folder, shared=shared, available=lambda: free)))

        yield new


def label(step):
    return Label(step, 0, "", "writer", step % 2)


def write(slots, step, elements=5):
    slots.write(label(step), Snapshot(torch.full((elements,), step)))


def stored(slots, *stores):
    """Return step -> the values in its copy."""
    found = slots.find("writer", stores).items()
    return {each.step: slots.read(each, store).unique().tolist() for each, store in found}


def test_state_is_read_back_exactly(new_store):
    slots = RankSlots(new_store().path, 0, 0)
    state = [torch.randn(3, 5).T, torch.randn(7).bfloat16(), torch.tensor(2.0), torch.empty(0, 4), torch.ones(3) > 0, 4]
    slots.write(label(1), Snapshot(state))
    ((found, store),) = slots.find("writer", []).items()
    torch.testing.assert_close(slots.read(found, store), state, rtol=0, atol=0)
    assert slots.find("an earlier run", []) == {}


def test_slots_grow_and_keep_the_last_two_copies(new_store):
    slots = RankSlots(new_store().path, 0, 0)
    for step in range(1, 5):
        write(slots, step, 100_000 * step)
    assert stored(slots) == {3: [3], 4: [4]}


KILLED_WRITER = """
import os, sys
from monarch_titan.training.copy_store import request
with request(sys.argv[1], "write", replica=0, rank=0, label=[3, 0, "", "writer", 1], size=100) as (connection, _):
    os.write(connection.receive_descriptor(), b"x" * 80)
    os.kill(os.getpid(), 9)
"""


def test_kill_during_a_copy_leaves_the_previous_one(new_store):
    slots = RankSlots(path := new_store().path, 0, 0)
    write(slots, 1)
    write(slots, 2)
    writer = subprocess.run([sys.executable, "-c", KILLED_WRITER, path], check=False, timeout=120)
    assert writer.returncode == -signal.SIGKILL and stored(slots) == {2: [2]}
    with pytest.raises(OSError, match="overwritten"):
        slots.read(label(1), path)
    write(slots, 3)
    assert stored(slots) == {2: [2], 3: [3]}


def test_new_host_fetches_the_copy_of_a_lost_host(new_store):
    stores = [new_store() for _ in range(3)]
    lost, partner, new = (RankSlots(store.path, 0, 0) for store in stores)
    first, second = (slots.keep_only([0], LOOPBACK) for slots in (lost, partner))
    write(lost, 1, 300_000)
    lost.send(label(1), second)
    stores[0].close()
    assert stored(new, first, second) == {1: [1]}
    assert stored(new, second._replace(secret="of another run")) == {}


def test_copy_with_a_wrong_checksum_is_not_kept(new_store):
    slots = RankSlots(new_store().path, 0, 0)
    with request(slots.keep_only([0], LOOPBACK), "write", replica=0, rank=0, label=label(1), size=8) as (connection, _):
        connection.stream.sendall(bytes(16))
        with pytest.raises(ConnectionError):
            connection.receive()
    assert stored(slots) == {}


@pytest.mark.parametrize("shared", [False, True])
def test_copies_of_ranks_that_have_moved_are_freed(new_store, shared):
    path = new_store(shared).path
    ranks = [RankSlots(path, *owner) for owner in ((0, 0), (0, 1), (1, 0))]
    for slots in ranks:
        write(slots, 1)
    ranks[0].keep_only([0], LOOPBACK)
    assert [bool(stored(slots)) for slots in ranks] == [True, False, shared]


def test_limits_of_enclosing_cgroups_count_without_the_page_cache(tmp_path):
    (tmp_path / "cgroup").write_text("3:cpu:/other\n0::/job/step\n")
    for name, limit in (("job", "1000"), ("job/step", "max")):
        (tmp_path / name).mkdir()
        for file, text in {"max": limit, "current": "700", "stat": "anon 500\ninactive_file 200\n"}.items():
            (tmp_path / name / f"memory.{file}").write_text(text)
    assert list(cgroup_headroom(tmp_path / "cgroup", tmp_path)) == [500]


class Rank:
    """A trainer whose state is one weight, which equals its step."""

    def __init__(self, interval=1, membership=None, **launch):
        self.config = SimpleNamespace(monarch=Monarch())
        self.config.monarch.recovery.copy_interval = interval
        self.model_parts, self.device, self.step = [torch.nn.Linear(1, 1)], torch.device("meta"), 0
        self.manager, self.membership, self.reports = None, membership, []
        self.weight = self.model_parts[0].weight.detach().zero_()
        place = {"lighthouse": "", "lighthouse_attempt": 0, "hostname": LOOPBACK, "dump_folder": ""}
        context = ReplicaContext(replica=0, attempt=0, rank=0, report=self.reports.append, **place, **launch)
        self.copies = copies.Copies(self, context)
        self.copies.restore()

    def train(self, steps):
        for _ in range(steps):
            self.copies.before_update()
            self.weight += 1
            self.step += 1
            self.copies.between_steps()
        self.copies.wait()
        return self

    def restarted(self, **launch):
        return Rank(copy=self.reports[0].location, **launch)


@pytest.fixture
def host(new_store, monkeypatch):
    """Give ranks a host, and return a function that replaces it."""
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    monkeypatch.setattr(copy_state, "capture", lambda rank, _: rank.weight)
    monkeypatch.setattr(copy_state, "load", lambda rank, state: setattr(rank, "step", int(rank.weight.copy_(state))))

    def replace(**options):
        monkeypatch.setenv("XDG_RUNTIME_DIR", os.path.dirname(new_store(**options).path))

    replace()
    return replace


def test_optimizer_step_waits_for_a_slow_copy(host, monkeypatch):
    fast = Snapshot.write
    monkeypatch.setattr(Snapshot, "write", lambda *args: threading.Event().wait(0.1) or fast(*args))
    assert Rank(interval=4).train(8).restarted().step == 5


def test_parameters_that_are_not_finite_are_not_copied(host):
    rank = Rank().train(3)
    rank.weight.fill_(torch.nan)
    assert rank.train(5).restarted().step == 3


def test_ranks_restore_the_newest_step_that_all_have(host, monkeypatch):
    rank = Rank().train(6)
    behind = lambda own: {each for each in own if each.step < 6} if isinstance(own, set) else own  # noqa: E731
    monkeypatch.setattr(copies, "_from_all_ranks", lambda own: [own, behind(own)])
    assert rank.restarted().step == 5


@pytest.mark.parametrize(("outer_step", "lineage", "step"), [(0, "", 3), (1, "", 0), (0, "other", 0)])
def test_copy_is_restored_only_at_the_outer_step_of_the_peers(host, outer_step, lineage, step):
    rejoin = SimpleNamespace(peers=lambda: SimpleNamespace(outer_step=outer_step, lineage=lineage), enter=lambda: None)
    assert Rank().train(3).restarted(heals=True, membership=SimpleNamespace(rejoin=rejoin)).step == step


def test_replica_never_starts_from_scratch_instead_of_its_copy(host):
    rank = Rank().train(3)
    RankSlots(socket_path(os.environ["XDG_RUNTIME_DIR"]), 0, 0).keep_only([], LOOPBACK)
    with pytest.raises(CopyLost):
        rank.restarted(needs_copy=True)


def test_too_little_memory_turns_copies_off_with_one_line(host):
    host(free=2**21)  # enough for the first slot only
    rank, summary = Rank().train(10), RunSummary()
    (off,) = (each for each in rank.reports if isinstance(each, events.CopiesOff))
    summary(off)
    summary(off)
    (note,) = summary.notes
    assert note.text.startswith("copies in host memory are off for replica 0: they need at least")
    assert rank.restarted().step == 0


def test_automatic_interval_follows_the_cost_of_copies(host, monkeypatch):
    rank, taken = Rank(interval=None), []
    monkeypatch.setattr(copy_state, "capture", lambda rank, _: taken.append(rank.step))
    monkeypatch.setattr(copies, "time", SimpleNamespace(monotonic=lambda: rank.step + 0.1 * len(taken)))
    rank.train(100)
    assert taken[-1] - taken[-2] == automatic_interval(0.1, 1) == 15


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
    seen.counts, seen.readers.readers = [20, 10], [0, 0]
    old, new = (Shards(Batches(Counter(0)), seen, lambda shard: Batches(Counter(shard), shard=shard)) for _ in range(2))
    old.begin_window()
    assert next(old) == (1, 10)
    new.load_state_dict(old.state_dict())
    assert next(new) == (1, 11) and new.present.began == 10
    seen.counts = [20, 30]
    new.begin_window()
    assert next(new) == (0, 20)


def test_tokens_up_to_the_restored_copy_count_as_committed():
    def steps(*numbers):
        return [events.Step(replica=0, step=step, loss=1, tokens=10, seconds=1) for step in numbers]

    outcome = {"participants": 2, "committed": True, "contributed": True, "seconds": 1, "bytes": 1}
    tokens = CommittedTokens()
    for event in (
        *steps(1, 2, 3),
        events.ReplicaFailed(replica=0, attempt=0, rank=0, step=3, cause="", log="", action="respawn"),
        events.CopyRestored(replica=0, step=2, outer_step=0),
        *steps(5),
        events.OuterStep(replica=0, outer_step=1, step=5, **outcome),
    ):
        tokens(event)
    assert tokens.total == 30


@pytest.mark.parametrize(("given", "chosen", "due"), [(None, 7, True), (None, 11, False), (7, 7, False)])
def test_automatic_interval_within_a_window_restarts_after_an_outer_step(host, given, chosen, due):
    sync = Mock(spec=OuterSync, exchanging=False, interval=10)
    rank = Rank(interval=given, membership=SimpleNamespace(sync=sync, committed=True))
    rank.copies._interval = chosen
    assert rank.copies._is_due() == due
    rank.membership.committed = False
    assert not rank.copies._is_due()


def test_controller_learns_of_a_copy_in_the_step_that_writes_it(host):
    assert [report.step for report in Rank(interval=4).train(6).reports] == [1, 5]


def test_copy_from_before_the_checkpoint_is_not_restored(host):
    with pytest.raises(CopyLost):
        Rank().train(3).restarted(needs_copy=True, min_copy_step=4)
