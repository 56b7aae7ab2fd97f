"""The files that replicas have in common: the shares of a checkpoint, and the final model."""

import errno
import hashlib
import io
import os
import threading
from concurrent.futures import wait
from pathlib import Path

import pytest
import torch

from monarch_titan.rank.process_groups import member_name
from monarch_titan.runtime import tasks
from monarch_titan.training.saving import final_model, rank_files
from monarch_titan.training.saving.rank_files import (
    CheckpointItem,
    SaveActivity,
    SavingPeer,
    SharedFiles,
    discard,
    divide,
    write_file,
)
from tests.simulators.soak import bad_disk
from tests.support.stores import context_of, until


def item(name, value, equal=True):
    return CheckpointItem(name=name, value=lambda: value, size=value.nbytes, equal=equal)


def test_file_is_hashed_while_it_is_written_and_each_item_loads_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(rank_files, "WRITE_BYTES", 100)
    weight, activity = torch.randn(999), SaveActivity()
    items = [
        item("weight", weight),
        CheckpointItem(name="lr", value=lambda: 0.5),
        CheckpointItem(name="saved", value=lambda: b"as it is"),
    ]
    file = write_file(tmp_path / "data", items, activity)
    data = (tmp_path / "data").read_bytes()
    assert (file.size, file.sha256, activity.bytes) == (len(data), hashlib.sha256(data).hexdigest(), len(data))
    first, second, third = (data[offset : offset + length] for offset, length in file.spans)
    assert torch.equal(torch.load(io.BytesIO(first)), weight)
    assert (torch.load(io.BytesIO(second)), third) == (0.5, b"as it is")


def test_full_disk_is_not_hidden_by_an_error_of_torch(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "open", lambda *_: open("/dev/full", "wb", buffering=0))  # noqa: SIM115
    with pytest.raises(OSError, match="No space left"):
        write_file(tmp_path / "data", [item("weight", torch.randn(2**16))], SaveActivity())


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
    """The same rank of three replicas. The first share is the only one with an item."""

    def __init__(self, folder):
        self.ended, self.items = set(), [item("weight", torch.arange(100.0))]
        self.savers = [SavingPeer(folder=folder / str(n), is_done=lambda n=n: n in self.ended) for n in range(3)]
        for saver in self.savers:
            saver.folder.mkdir()

    def __call__(self, own, occasion="now", wait=0.0):
        return SharedFiles(
            savers=self.savers, own=own, rank=0, occasion=occasion, activity=SaveActivity(), longest_wait=wait
        )

    def save(self, own, items=None, **options):
        """Return the first share's file."""
        return next(file for file, part in self(own, **options).write([], items or self.items) if part)

    def links(self, own):
        return (self.savers[own].folder / "__0_share0.distcp").stat().st_nlink


@pytest.fixture
def replicas(tmp_path):
    return Replicas(tmp_path)


def test_replica_waits_for_the_share_of_a_peer_and_links_to_it(replicas):
    replicas.ended.add(2)
    waiting = tasks.start(lambda: replicas.save(1, wait=60))
    until((replicas.savers[1].folder / "__0_0.distcp").exists)
    written = replicas.save(0)
    assert waiting.result(60).sha256 == written.sha256 and replicas.links(1) == 2


@pytest.mark.parametrize("news", ["it has ended", "its note"])
def test_no_replica_waits_for_a_peer_that_has_failed(replicas, monkeypatch, news):
    monkeypatch.setattr(rank_files, "SHARE_WAIT_SECONDS", 600.0)
    waiting = [tasks.start(lambda own=own: replicas.save(own, wait=600)) for own in (1, 2)]
    if news == "it has ended":
        replicas.ended.add(0)
    else:
        with pytest.raises(OSError, match="quota"):
            replicas.save(0, [CheckpointItem(name="weight", value=lambda: fail(errno.EDQUOT), size=400)])
        discard(replicas.savers[0].folder)
    assert waiting[0].result(60).sha256 == waiting[1].result(60).sha256 and replicas.links(2) == 1


def test_failed_save_is_discarded_with_its_subfolders(tmp_path):
    (tmp_path / "step-1/assets").mkdir(parents=True)
    (tmp_path / "step-1/assets/tokenizer.json").touch()
    discard(tmp_path / "step-1")
    assert list(tmp_path.iterdir()) == []


def fail(number):
    raise OSError(number, os.strerror(number))


@pytest.mark.parametrize("case", ["late", "other bytes", "earlier save", "no links", "being written again"])
def test_share_that_cannot_be_trusted_or_linked_is_written_again(replicas, monkeypatch, case):
    if case != "late":
        theirs = [item("weight", torch.arange(100.0) + (case == "other bytes"))]
        file = replicas.save(0, theirs, occasion="before" if case == "earlier save" else "now")
    if case == "no links":
        monkeypatch.setattr(os, "link", lambda *_: fail(errno.EPERM))
    if case == "being written again":
        os.truncate(replicas.savers[0].folder / file.name, 10)
    file = replicas.save(1)
    assert replicas.links(1) == 1
    assert torch.equal(torch.load(replicas.savers[1].folder / file.name), torch.arange(100.0))


def test_moments_of_any_replica_will_do(replicas):
    replicas.save(0, [item("state.a.mean", torch.zeros(9), equal=False)])
    replicas.save(1, [item("state.a.mean", torch.ones(9), equal=False)])
    assert replicas.links(1) == 2


def test_slow_disk_makes_a_replica_wait_longer_and_waiting_is_no_progress(replicas, monkeypatch):
    monkeypatch.setattr(rank_files, "SHARE_WAIT_SECONDS", 0.0)
    replicas.ended.add(2)
    shares, slow = replicas(1, wait=60), CheckpointItem(name="own", value=lambda: threading.Event().wait(1.5) or b"own")
    waiting = tasks.start(lambda: shares.write([slow], replicas.items))
    until(lambda: shares.activity.bytes)
    assert not wait([waiting], 0.3).done and shares.activity.bytes == len(b"own")
    replicas.save(0)
    assert waiting.result(60) and replicas.links(1) == 2


def test_saving_a_step_again_leaves_the_linked_files_of_peers_alone(replicas):
    replicas.save(0)
    file = replicas.save(1)
    replicas(0).remove_old()
    replicas.save(0, [item("weight", torch.zeros(100))], occasion="later")
    assert hashlib.sha256((replicas.savers[1].folder / file.name).read_bytes()).hexdigest() == file.sha256


@pytest.mark.slow
def test_saves_of_16_replicas_on_a_bad_disk_all_end_and_none_only_looks_complete(tmp_path):
    counts = bad_disk.play(tmp_path, seeds=range(8))
    assert counts["complete"] and counts["failed"] and counts["killed"] and counts["linked shares"]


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


def test_model_is_written_by_another_if_its_writer_takes_too_long(save_model, monkeypatch):
    monkeypatch.setattr(final_model, "FINAL_SAVE_SECONDS", 0.2)
    goes_on = threading.Event()
    _, stuck = save_model(1, lambda: goes_on.wait(60))
    until(lambda: save_model.writers)
    save_model(0)[1].result(60)
    assert save_model.texts() == ["now by 0"]
    goes_on.set()
    stuck.result(60)
