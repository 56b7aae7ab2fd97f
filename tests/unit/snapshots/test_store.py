"""Snapshots in the stores: what is written arrives as it was or not at all, and only within the run."""

import contextlib
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
import time
from unittest.mock import MagicMock, Mock

import psutil
import pytest
import torch

from monarch_titan.control.in_memory_checkpoint_rules import StoreAddress
from monarch_titan.runtime import tasks
from monarch_titan.snapshots import memory_file, rdma, transfer
from monarch_titan.snapshots.connection import NONCE_BYTES, PeerRefused, connect
from monarch_titan.snapshots.host_memory import cgroup_headroom
from monarch_titan.snapshots.serialization import VERSION, Snapshot, identity
from monarch_titan.snapshots.store import SnapshotLabel
from monarch_titan.snapshots.store_client import SnapshotPlace
from monarch_titan.upstream import LOOPBACK
from tests.support.stores import SECRET, Line, memory_bytes, slots_in, until

MIB = 2**20


def label(step, writer="writer"):
    return SnapshotLabel(step, 0, "", writer, step % 2)


def write(slots, step, elements=5, **options):
    return slots.write(label(step), Snapshot({"values": torch.full((elements,), step)}), **options)


def stored(slots, *stores, replica=0):
    """Return step -> the values in its copy."""
    found = {}
    for each, place in slots.find(replica, "writer", stores).items():
        with slots.read(place) as received:
            found[each.step] = received.parts["values"].unique().tolist()
    return found


def far(writer, step, port=None):
    """Return the place of a snapshot for a rank on another host."""
    return SnapshotPlace(
        store=StoreAddress(LOOPBACK, port or writer.address().port), replica=writer.replica, label=label(step)
    )


@pytest.fixture
def ends(new_store):
    """The slots of a writer, and those of a peer on another host."""
    return slots_in(new_store()), slots_in(new_store(), replica=1)


@pytest.mark.parametrize("piece", [None, 7, 64, 2**24])
def test_state_is_read_back_exactly(ends, monkeypatch, piece):
    (writer, reader), twice = ends, torch.arange(5)
    monkeypatch.setattr(transfer, "PIECE_BYTES", piece)
    monkeypatch.setattr(memory_file, "SEGMENT_BYTES", 256)
    tensors = {
        "weight": torch.randn(6, 5).bfloat16(),
        "turned": torch.randn(4, 3).t(),
        "part": torch.randn(100)[7:50:3],
        "step": torch.tensor(17.0),
        "nothing": torch.empty(0, 3),
        "mask": torch.tensor([True, False, True]),
        "eight": torch.randn(9).to(torch.float8_e4m3fn),
        "parameter": torch.nn.Parameter(torch.ones(2)),
        "sparse": torch.eye(3).to_sparse(),
        "large": torch.randn(1000),
    }
    other = {"groups": [{"lr": 0.1, "betas": (0.9, 0.95), "name": "ü"}, None]}
    writer.write(label(1), Snapshot(tensors | other | {"twice": [twice, twice]}))
    with reader.read(far(writer, 1)) if piece else writer.read(writer.find(0, "writer", [])[label(1)]) as received:
        assert received.transport == ("tcp" if piece else "memory") and received.parts["groups"] == other["groups"]
        assert len({each.data_ptr() for each in received.parts["twice"]}) == 1
        for name, theirs in tensors.items():
            mine = received.parts[name]
            assert (type(mine), mine.dtype, mine.shape) == (type(theirs), theirs.dtype, theirs.shape)
            assert torch.equal(mine.to_dense().float(), theirs.to_dense().float()), name
    assert writer.find(0, "an earlier run", []) == {}


def test_many_segments_take_few_descriptors(new_store, monkeypatch):
    monkeypatch.setattr(memory_file, "SEGMENT_BYTES", 64)
    slots, before = slots_in(new_store()), psutil.Process().num_fds()
    for step in (1, 2):
        slots.write(label(step), Snapshot({"values": [torch.ones(16) for _ in range(300)]}))
    assert psutil.Process().num_fds() - before < 20


@pytest.mark.slow
def test_reader_keeps_its_snapshot_however_long_its_first_connection_is_idle(ends, monkeypatch):
    monkeypatch.setattr("monarch_titan.snapshots.connection.COPY_SILENCE_SECONDS", 3.0)
    (writer, reader), fetch = ends, transfer.over_tcp
    write(writer, 1)

    def late(*arguments):
        time.sleep(4)
        write(writer, 3)
        fetch(*arguments)

    monkeypatch.setattr("monarch_titan.snapshots.store_client.over_tcp", late)
    with reader.read(far(writer, 1)) as received:
        assert received.parts["values"].tolist() == [1] * 5


def test_slots_keep_the_last_two_copies(new_store):
    slots = slots_in(new_store())
    for step in range(1, 5):
        write(slots, step, 100_000 * step)
    assert stored(slots) == {3: [3], 4: [4]}


class DiLoCo:
    """Tensors of 1 MiB each: parameters, two moments, global parameters and momentum."""

    def __init__(self, slots):
        self.slots, self.step, self.version = slots, 0, 0
        self.weight, self.moments, self.outer = (
            torch.zeros(MIB // 4),
            torch.zeros(2, MIB // 4),
            torch.zeros(2, MIB // 4),
        )

    def copy(self, *, after_outer_step):
        self.step += 1
        self.weight += 1
        self.moments += 1
        if after_outer_step:
            self.outer[:], self.version = self.weight, self.version + 1
        parts = {
            "weight": self.weight,
            "inner": list(self.moments),
            "outer": {"values": list(self.outer), VERSION: self.version},
        }
        equal = {identity(self.weight): self.outer[0]} if after_outer_step else {}
        return self.slots.write(label(self.step), Snapshot(parts, equal))

    def check(self, place, reader=None):
        with (reader or self.slots).read(place) as received:
            step, parts = place.label.step, received.parts
            values = [each.unique().item() for each in (parts["weight"], *parts["inner"], *parts["outer"]["values"])]
        assert values == [step] * 3 + [step // 4 * 4] * 2


@pytest.mark.slow
def test_two_copies_take_36_bytes_per_parameter_and_the_common_part_is_written_once_per_window(new_store):
    store, written = new_store(), []
    for _ in range(3):  # each takes over the memory of the one before
        state = DiLoCo(slots_in(store))
        for step in range(1, 14):
            written.append(sum(size for _, size in state.copy(after_outer_step=step % 4 == 0).new) // MIB)
            for place in state.slots.find(0, "writer", []).values():
                if place.label.step <= step:
                    state.check(place)
        assert memory_bytes(store) // MIB == 9
    assert written[:9] == [5, 3, 3, 4, 3, 3, 3, 4, 3]


def test_healing_receives_into_the_older_slot_and_only_the_wanted_parts(new_store):
    writer, here = DiLoCo(slots_in(new_store())), new_store()
    healer = DiLoCo(slots_in(here, replica=1))
    for step in range(1, 8):
        for state in (writer, healer):
            state.copy(after_outer_step=step % 4 == 0)
    slots, before = slots_in(here, replica=1), memory_bytes(here)
    slots.kept = label(7).slot
    with Line(writer.slots.address().port) as line:
        with slots.read(far(writer.slots, 7, line.port), lambda name: name != "weight") as received:
            assert received.parts.keys() == {"inner", "outer"} and received.parts["inner"][1].min() == 7
        assert sum(map(len, line.heard)) // MIB == 4
    assert memory_bytes(here) == before and list(slots.find(1, "writer", [])) == [label(7)]
    healer.check(slots.find(1, "writer", [])[label(7)], slots)


@pytest.mark.parametrize("loss", ["transfer", "failed write", "freed file"])
def test_unchanged_tensor_is_written_again_after_its_block_is_lost(ends, loss):
    slots, peer = ends
    snapshot = Snapshot({"outer": {"values": torch.full((5,), 7), VERSION: 0}})
    slots.write(label(1), snapshot)
    if loss == "transfer":
        write(peer, 2)
        with slots.read(far(peer, 2)):
            pass
    elif loss == "failed write":
        with pytest.raises(OSError):
            write(slots, 3, queued=Mock(side_effect=OSError))
    else:
        slots.keep_only([])
    slots.write(label(4), snapshot)
    with slots.read(slots.find(0, "writer", [])[label(4)]) as received:
        assert received.parts["outer"]["values"].tolist() == [7] * 5


def test_unchanged_tensor_keeps_its_block_when_its_own_slot_is_written_again(new_store):
    slots = slots_in(new_store())
    outer = {"values": torch.full((5,), 7), VERSION: 0}
    for step in (1, 3):
        slots.write(label(step), Snapshot({"outer": outer, "inner": torch.full((5,), step)}))
    with slots.read(slots.find(0, "writer", [])[label(3)]) as received:
        assert received.parts["outer"]["values"].tolist() == [7] * 5


def test_received_state_is_not_overwritten_while_it_is_loaded(ends):
    writer, reader = ends
    write(writer, 1)
    with reader.read(far(writer, 1)) as received:
        write(reader, 2)
        assert received.parts["values"].tolist() == [1] * 5
    assert reader.in_use() == set()


KILLED_WRITER = """
import os, sys
from monarch_titan.snapshots.connection import connect
connection = connect(sys.argv[1])
connection.send(verb="write", replica=0, rank=0, slot=1)
taken = connection.receive()["taken"]
os.pwrite(connection.receive_descriptor(), b"x" * 40, 0 if taken != [0] else 4096)
os.kill(os.getpid(), 9)
"""


def test_kill_during_a_copy_leaves_the_previous_one(new_store):
    slots = slots_in(store := new_store())
    write(slots, 1)
    write(slots, 2)
    writer = subprocess.run([sys.executable, "-c", KILLED_WRITER, store.path], check=False, timeout=120)
    assert writer.returncode == -signal.SIGKILL and stored(slots) == {2: [2]}
    with (
        pytest.raises(PeerRefused, match="step 1 is gone"),
        slots.read(SnapshotPlace(store=store.path, replica=0, label=label(1))),
    ):
        pass
    until(lambda: not store.store._files[0, 0].writing)
    write(slots, 3)
    assert stored(slots) == {2: [2], 3: [3]}


def test_writer_that_is_still_alive_cannot_touch_its_successor(new_store):
    store, queued, goes_on = new_store(), threading.Event(), threading.Event()
    old = tasks.start(lambda: write(slots_in(store), 1, queued=lambda: (queued.set(), goes_on.wait(60))))
    assert queued.wait(60)
    write(new := slots_in(store), 3)
    goes_on.set()
    (late := old.result(60)).memory.tensor(late.blocks[0]).fill_(9)
    assert stored(new) == {3: [3]}


@pytest.mark.parametrize("reader", ["peer", "checkpoint"])
def test_snapshot_that_is_read_is_not_overwritten(new_store, reader):
    slots = slots_in(store := new_store(shared=True))
    first = write(slots, 1, hold=reader == "checkpoint")
    with slots_in(store, replica=1).read(slots.find(0, "writer", [])[label(1)]) as received:
        assert slots.in_use() == {1}
        for step in (2, 3, 4) if reader == "peer" else ():
            write(slots, step)
        assert received.parts["values"].tolist() == [1] * 5
    if reader == "checkpoint":
        for step in (2, 3, 4):
            write(slots, step)
        assert first.memory.tensor(first.blocks[0]).view(torch.int64).tolist() == [1] * 5
        slots.release(label(1))
    until(lambda: not slots.in_use())


@pytest.mark.parametrize(("in_use", "spare"), [((), 1), ((0,), 1), ((1,), 0), ((0, 1), 1)])
def test_older_slot_is_overwritten_unless_only_that_is_read(new_store, in_use, spare):
    assert slots_in(new_store()).spare_slot(in_use) == spare


def test_without_copies_the_memory_goes_with_the_last_snapshot(new_store):
    slots = slots_in(store := new_store())
    slots.keeps_copies = False
    for step in (1, 2):
        write(slots, step, MIB, hold=True)
    slots.release(label(1))
    assert stored(slots)[2] == [2]
    slots.release(label(2))
    assert memory_bytes(store) == 0


def test_room_is_refused_for_the_size_of_all_ranks_and_replicas(new_store):
    store = new_store(shared=True, free=100 * MIB)
    with pytest.raises(PeerRefused, match=r"they need 0\.06 GiB on .*, more than 50% of its free 0\.10 GiB"):
        slots_in(store).reserve(15 * MIB, ranks=4)
    for rank in range(2):
        slots_in(store, rank=rank).reserve(15 * MIB, ranks=2)
    with pytest.raises(PeerRefused):
        slots_in(store, replica=1).reserve(15 * MIB, ranks=2)
    store.store._available = lambda: 0
    slots_in(store, replica=1).reserve(0)  # a replica can always give its room back
    store.store._available = lambda: 100 * MIB
    store.store.free(0)
    slots_in(store, replica=1).reserve(15 * MIB, ranks=2)


@pytest.mark.parametrize("shared", [False, True])
def test_copies_of_ranks_that_have_moved_are_freed(new_store, shared):
    store = new_store(shared)
    ranks = [slots_in(store, *owner) for owner in ((0, 0), (0, 1), (1, 0))]
    for slots in ranks:
        write(slots, 1)
    ranks[0].keep_only([0])
    assert [bool(stored(slots, replica=slots.replica)) for slots in ranks] == [True, False, shared]


def test_limits_of_enclosing_cgroups_count_without_the_page_cache(tmp_path):
    (tmp_path / "cgroup").write_text("3:cpu:/other\n0::/job/step\n")
    for name, limit in (("job", "1000"), ("job/step", "max")):
        (tmp_path / name).mkdir()
        for file, text in {"max": limit, "current": "700", "stat": "anon 500\ninactive_file 200\n"}.items():
            (tmp_path / name / f"memory.{file}").write_text(text)
    assert list(cgroup_headroom(tmp_path / "cgroup", tmp_path)) == [500]


# Copies on the next host


def test_new_host_fetches_the_copy_of_a_lost_host_which_has_sent_only_what_changed(new_store):
    stores = [new_store() for _ in range(3)]
    state, partner, new = DiLoCo(slots_in(stores[0])), slots_in(stores[1], rank=1), slots_in(stores[2])
    sent = []
    for step in range(1, 8):
        written = state.copy(after_outer_step=step % 4 == 0)
        if step != 5:
            with Line(partner.address().port) as line:
                state.slots.send(written, StoreAddress(LOOPBACK, line.port))
            sent.append(sum(map(len, line.heard)) // MIB)
    holders = [state.slots.address(), partner.address()]
    stores[0].close()
    assert sent == [5, 3, 3, 4, 5, 3], "all is sent again after a gap"
    places = new.find(0, "writer", holders)
    assert len(places) == 2
    for place in places.values():
        state.check(place, new)


def test_copy_on_the_next_host_is_not_overwritten_while_it_is_read(ends):
    writer, partner = ends
    writer.send(write(writer, 1), partner.address())
    with partner.read(partner.find(0, "writer", [])[label(1)]) as received:
        until(lambda: not writer.in_use())
        writer.send(write(writer, 3), partner.address())
        assert received.parts["values"].tolist() == [1] * 5


def test_next_host_forgets_a_copy_whose_blocks_a_later_one_has_taken(ends):
    writer, partner = ends
    writer.send(write(writer, 1), partner.address())
    until(lambda: not writer.in_use())
    write(writer, 3, elements=1000)
    writer.send(write(writer, 4), partner.address())
    assert stored(partner) == {4: [4]}


def test_next_host_forgets_the_copies_of_an_earlier_attempt(ends):
    writer, partner = ends
    writer.send(write(writer, 1), partner.address())
    writer.send(writer.write(label(2, "successor"), Snapshot({"values": torch.ones(5)})), partner.address())
    assert stored(partner) == {}


def test_copy_with_a_wrong_checksum_is_not_kept(new_store):
    slots = slots_in(new_store())
    with connect(slots.address(), SECRET) as connection:
        connection.send(verb="mirror", replica=0, rank=0, label=label(1), after=[])
        connection.receive()
        connection.send(ranges=[(0, 8)])
        connection.stream.sendall(bytes(8))
        connection.send(checksum=1)
        with pytest.raises(PeerRefused, match="corrupted"):
            connection.receive()
    assert stored(slots) == {}


# The way between hosts


def fetch(ends, change, timeout=30.0, elements=2**17):
    (writer, reader), weight = ends, torch.randn(elements)
    writer.write(label(1), Snapshot({"weight": weight}))
    with Line(writer.address().port, change) as line, reader.read(far(writer, 1, line.port), timeout=timeout) as got:
        return torch.equal(got.parts["weight"], weight)


@pytest.mark.slow
def test_state_that_comes_slowly_but_steadily_is_taken_however_long_it_lasts(ends):
    begin = time.monotonic()
    assert fetch(ends, lambda piece: time.sleep(0.3) or piece, timeout=1.5)
    assert time.monotonic() - begin > 2


def damage(times):
    """Change a bit in the middle of the first large pieces that a line carries."""
    left = [times]

    def change(piece):
        if left[0] and len(piece) > 2**14:
            left[0] -= 1
            return piece[:999] + bytes([piece[999] ^ 4]) + piece[1000:]
        return piece

    return change


def test_piece_that_is_damaged_on_its_way_is_sent_again(ends):
    assert fetch(ends, damage(1))
    with pytest.raises(OSError, match="corrupted in transit 3 times"):
        fetch(ends, damage(10**6))


def test_host_that_dies_meanwhile_is_known_at_once(ends):
    seen, begin = [0], time.monotonic()

    def die(piece):
        seen[0] += len(piece)
        if seen[0] > MIB:
            raise OSError
        return piece

    with pytest.raises(OSError):
        fetch(ends, die, timeout=600, elements=MIB)
    assert time.monotonic() - begin < 60


def test_memory_of_a_failed_rdma_read_is_never_used_again(ends, monkeypatch):
    (writer, reader), weights = ends, [torch.randn(2**10) for _ in range(4)]
    writer.write(label(1), Snapshot({"weights": weights}))
    monkeypatch.setattr(rdma, "PIECE_BYTES", 6000)
    monkeypatch.setattr(rdma, "LANES", 1)
    monkeypatch.setattr(rdma, "_abandoned", late := [])
    monkeypatch.setattr(rdma.RdmaTransport, "_passes_probe", lambda _: True)
    monkeypatch.setattr(rdma.RdmaTransport, "_call", Mock(side_effect=TimeoutError))
    monkeypatch.setitem(sys.modules, "monarch", Mock())
    reader.rdma = rdma.RdmaTransport("rdma", None, print)

    def wake_up():
        for view in late:
            view[:] = b"x" * len(view)

    with reader.read(far(writer, 1), offer=("source", MagicMock)) as received:
        wake_up()
        assert sum(map(len, late)) == 6000 and received.transport == "tcp"
        torch.testing.assert_close(received.parts["weights"], weights, rtol=0, atol=0)
    for step in (2, 3):
        reader.write(label(step), Snapshot({"values": torch.full((2**9,), step), "more": weights}))
    wake_up()
    assert stored(reader, replica=1) == {2: [2], 3: [3]}
    assert not reader.rdma.works("source") and reader.rdma.works("another")
    writer.write(label(3), Snapshot({"weights": [torch.ones(MIB // 4) for _ in range(8)]}))
    reader.keeps_copies = False
    with reader.read(far(writer, 3), offer=("another", MagicMock)):
        descriptor = os.dup(reader._memory._descriptor)
    assert os.fstat(descriptor).st_blocks * 512 < MIB, "without copies, only the failed piece stays"
    os.close(descriptor)


def test_secret_is_needed_and_never_sent(ends, new_store):
    writer, reader = ends
    write(writer, 1)
    with Line(writer.address().port) as line:
        address = StoreAddress(LOOPBACK, line.port)
        assert stored(reader, address) == {1: [1]}
        assert stored(slots_in(new_store(), replica=1, secret="of another run"), address) == {}
    assert SECRET.encode() not in b"".join(line.heard)


def test_recorded_request_is_worthless(ends):
    writer, _ = ends
    write(writer, 1)
    with Line(port := writer.address().port) as line, connect(StoreAddress(LOOPBACK, line.port), SECRET) as connection:
        connection.send(verb="labels", replica=0, rank=0)
        assert connection.receive()["labels"]
    with socket.create_connection((LOOPBACK, port), 60) as again, contextlib.suppress(ConnectionResetError):
        again.sendall(b"".join(line.asked))
        with again.makefile("rb") as answer:
            assert len(answer.read()) == NONCE_BYTES


def test_structure_that_was_changed_on_its_way_is_not_unpickled(ends, monkeypatch):
    monkeypatch.setattr(pickle, "loads", lambda *_: pytest.fail("unpickled"))
    with pytest.raises(ConnectionError, match="not signed with the run's secret"):
        fetch(ends, lambda piece: piece.replace(b"weight", b"height"))


def test_other_hosts_can_only_read_and_mirror(ends):
    writer, _ = ends
    write(writer, 1)
    with connect(writer.address(), SECRET) as connection:
        connection.send(verb="drop", replica=0, rank=0)
        with pytest.raises(PeerRefused, match="no such request"):
            connection.receive()
    assert stored(writer) == {1: [1]}


def test_memory_that_cannot_be_pinned_is_used_with_a_warning(new_store, monkeypatch):
    pin = memory_file.WriterMemory.pin
    monkeypatch.setattr(
        memory_file.WriterMemory, "pin", lambda self, offset, _: pin(self, offset, torch.device("cuda"))
    )
    monkeypatch.setattr(memory_file.upstream, "pin_memory", lambda *_: "the driver's error 2")
    warnings = {}
    slots = slots_in(new_store(), warn=warnings.__setitem__)
    write(slots, 1)
    assert stored(slots) == {1: [1]} and warnings["pinned memory"].endswith("cannot be pinned: the driver's error 2")


def test_store_on_this_host_may_be_suspended_for_longer_than_the_timeout(new_store):
    server = new_store()
    server.verbs["pause"] = lambda connection: (time.sleep(0.1), connection.send(is_back=True))
    with connect(server.path, timeout=0.01) as connection:
        connection.send(verb="pause")
        assert connection.receive() == {"is_back": True}
