"""The files that replicas have in common: the shares of a checkpoint, and the final model."""

import errno
import hashlib
import io
import os
import threading
from pathlib import Path

import pytest
import torch

from monarch_titan.runtime import tasks
from monarch_titan.training.checkpoints import files, final_model
from monarch_titan.training.checkpoints.files import Activity, Item, Saver, Shares, divide, write_file
from monarch_titan.training.sync.process_groups import member_name
from tests.support.stores import context_of, until


def item(name, value, equal=True):
    return Item(name=name, value=lambda: value, size=value.nbytes, equal=equal)


def test_file_is_hashed_while_it_is_written_and_each_item_loads_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "WRITE_BYTES", 100)
    weight, activity = torch.randn(999), Activity()
    items = [item("weight", weight), Item(name="lr", value=lambda: 0.5), Item(name="saved", value=lambda: b"as it is")]
    file = write_file(tmp_path / "data", items, activity)
    data = (tmp_path / "data").read_bytes()
    assert (file.size, file.sha256, activity.bytes) == (len(data), hashlib.sha256(data).hexdigest(), len(data))
    first, second, third = (data[offset : offset + length] for offset, length in file.spans)
    assert torch.equal(torch.load(io.BytesIO(first)), weight)
    assert (torch.load(io.BytesIO(second)), third) == (0.5, b"as it is")


def test_full_disk_is_not_hidden_by_an_error_of_torch(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "open", lambda *_: open("/dev/full", "wb", buffering=0))  # noqa: SIM115
    with pytest.raises(OSError, match="No space left"):
        write_file(tmp_path / "data", [item("weight", torch.randn(2**16))], Activity())


def test_shares_have_similar_sizes_and_the_moments_of_a_parameter_come_from_one_replica():
    weights = [item(f"layer{size}.weight", torch.empty(size)) for size in (5, 9, 4, 3, 6, 9)]
    moments = [
        item(f"state.{name}.{kind}", torch.empty(3), equal=False) for name in "ab" for kind in ("mean", "square")
    ]
    shares = divide(weights + moments, 3)
    sizes = [sum(each.size // 4 for each in share) for share in shares]
    assert sum(sizes) == 48 and max(sizes) - min(sizes) <= 3
    assert all(sum(each.name.startswith("state.a.") for each in share) in (0, 2) for share in shares)


class Replicas:
    """The same rank of three replicas."""

    def __init__(self, folder):
        self.ended, self.items = set(), [item("weight", torch.arange(100.0))]
        self.savers = [Saver(folder=folder / str(n), has_ended=lambda n=n: n in self.ended) for n in range(3)]
        for saver in self.savers:
            saver.folder.mkdir()

    def __call__(self, own, occasion="now"):
        return Shares(self.savers, own, 0, occasion, Activity())

    def links(self, own):
        return (self.savers[own].folder / "__0_share0.distcp").stat().st_nlink


@pytest.fixture
def replicas(tmp_path):
    return Replicas(tmp_path)


def test_replica_waits_for_the_share_of_a_peer_and_links_to_it(replicas):
    waiting = tasks.start(lambda: replicas(1).get(0, replicas.items))
    written = replicas(0).write(0, replicas.items)
    assert waiting.result(60).sha256 == written.sha256 and replicas.links(1) == 2


def test_next_replica_writes_the_share_of_a_peer_that_has_failed_for_all_others(replicas):
    waiting = [tasks.start(lambda own=own: replicas(own).get(0, replicas.items)) for own in (1, 2)]
    replicas.ended.add(0)
    assert waiting[0].result(60).sha256 == waiting[1].result(60).sha256 and replicas.links(2) == 2


@pytest.mark.parametrize("case", ["silent", "other bytes", "earlier save", "no links"])
def test_share_that_cannot_be_trusted_or_linked_is_written_again(replicas, monkeypatch, case):
    monkeypatch.setattr(files, "SHARE_SILENCE_SECONDS", 0.2)
    if case != "silent":
        theirs = [item("weight", torch.arange(100.0) + (case == "other bytes"))]
        replicas(0, "before" if case == "earlier save" else "now").write(0, theirs)
    if case == "no links":
        monkeypatch.setattr(os, "link", lambda *_: (_ for _ in ()).throw(OSError(errno.EPERM, "not permitted")))
    file = replicas(1).get(0, replicas.items)
    assert replicas.links(1) == 1
    assert torch.equal(torch.load(replicas.savers[1].folder / file.name), torch.arange(100.0))


def test_moments_of_any_replica_will_do(replicas):
    replicas(0).write(0, [item("state.a.mean", torch.zeros(9), equal=False)])
    replicas(1).get(0, [item("state.a.mean", torch.ones(9), equal=False)])
    assert replicas.links(1) == 2


def test_peer_with_a_slow_disk_is_waited_for(replicas, monkeypatch):
    monkeypatch.setattr(files, "SHARE_SILENCE_SECONDS", 2.0)
    slow = [Item(name=str(n), value=lambda: threading.Event().wait(0.3) or torch.ones(1)) for n in range(12)]
    waiting = tasks.start(lambda: replicas(1).get(0, slow))
    with (peer := replicas(0)).beating():
        peer.write(0, slow)
    assert waiting.result(60) and replicas.links(1) == 2


def test_saving_a_step_again_leaves_the_linked_files_of_peers_alone(replicas):
    replicas(0).write(0, replicas.items)
    file = replicas(1).get(0, replicas.items)
    (again := replicas(0, "later")).remove_old()
    again.write(0, [item("weight", torch.zeros(100))])
    assert hashlib.sha256((replicas.savers[1].folder / file.name).read_bytes()).hexdigest() == file.sha256


# The final model


@pytest.fixture
def save_model(tmp_path, monkeypatch):
    """Return a function that starts a replica's save. ``writers`` has the replicas that have begun to write."""
    monkeypatch.setattr(final_model, "from_rank_0", lambda call: call())

    def start(replica, before=lambda: None, occasion="now", attempt=0):
        context = context_of(replica, dump_folder=str(tmp_path / f"replica_{replica}"), attempt=attempt)
        folder = tmp_path / f"replica_{replica}/model/step-9"

        def write():
            start.writers.append(replica)
            before()
            (folder / "templates").mkdir(parents=True, exist_ok=True)
            for name in ("weights", "templates/chat"):
                (folder / name).write_text(f"{occasion} by {replica}")

        return context, tasks.start(lambda: final_model.save_once(folder, context, occasion, write))

    start.writers = []
    start.texts = lambda: [path.read_text() for path in sorted(tmp_path.glob("replica_*/model/step-9/templates/chat"))]
    return start


def test_first_replica_writes_the_model_and_the_others_link_to_it(save_model, tmp_path):
    goes_on = threading.Event()
    saves = [save_model(1, lambda: goes_on.wait(60))[1]]
    until(lambda: save_model.writers)
    saves += [save_model(replica)[1] for replica in (0, 2)]
    goes_on.set()
    assert [each.result(60) for each in saves] == [None] * 3 and save_model.writers == [1]
    assert save_model.texts() == ["now by 1"] * 3
    assert (tmp_path / "replica_0/model/step-9/weights").stat().st_nlink == 3
    save_model(0, occasion="later")[1].result(60)
    assert save_model.texts() == ["later by 0", "now by 1", "now by 1"]


@pytest.mark.parametrize("successor", [0, 1])
def test_model_is_written_by_another_if_its_writer_fails(save_model, successor):
    assert isinstance(save_model(1, lambda: 1 / 0)[1].exception(60), ZeroDivisionError)
    context, saving = save_model(successor, attempt=2)
    if successor == 0:
        context.members.gone(member_name(1, 1))  # a launch knows only each replica's last attempt
    saving.result(60)
    assert save_model.texts() == [f"now by {successor}"]
