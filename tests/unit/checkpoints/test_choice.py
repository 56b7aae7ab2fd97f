"""Which checkpoint a run goes on from: never one that is not whole, and the same for all replicas."""

from __future__ import annotations

import copy
import errno
import gc
import hashlib
import inspect
import random
import shutil
import threading
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch.distributed.checkpoint.api import CheckpointException
from torchtitan.components.checkpointer import CheckpointManager

from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.positions import ledger
from monarch_titan.checkpoints.folder.resume_choice import (
    ResumePoint,
    for_replicas,
    newest,
    newest_worth_keeping,
    set_aside,
    writer,
)
from monarch_titan.checkpoints.folder.retention import retire
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import is_half_written, manifest_path, positions_path, step_folder
from monarch_titan.control.events import CheckpointSaved, WriteFailed
from monarch_titan.options.sections import Monarch
from monarch_titan.quorum.replica_sync import ReplicaSync
from monarch_titan.rank.global_request import Requests
from monarch_titan.rank.missed_steps import MakeUpSteps
from monarch_titan.rank.progress import TrainingPhase
from monarch_titan.rank.randomness import random_state, set_random_state
from monarch_titan.rank.snapshot_writer import SnapshotWriter
from monarch_titan.rank.state_parts import StateTable
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime import tasks
from monarch_titan.snapshots.memory_file import SharedMapping
from monarch_titan.snapshots.serialization import Snapshot
from monarch_titan.titan.saving.checkpoint_reader import VERSION
from monarch_titan.training.batches.replica_data import ReplicaData
from monarch_titan.training.recovery.in_memory_checkpoints import InMemoryCheckpoints
from monarch_titan.training.saving import background, rank_files
from monarch_titan.training.saving import checkpointer as training_checkpoints
from monarch_titan.training.saving.background import CheckpointContents, failure_reason
from monarch_titan.training.saving.checkpointer import ReplicaCheckpoints
from monarch_titan.training.saving.recorder import RunRecorder
from tests.support.checkpoints import save
from tests.support.stores import context_of, until
from tests.support.titan import MINOR, by_release

ENABLED = by_release({"enable": True}, {})


@pytest.fixture
def folders(tmp_path):
    return [tmp_path / f"replica_{replica}" / "checkpoint" for replica in range(2)]


def test_newest_step_of_all_replicas_is_chosen(folders):
    for folder in folders:
        for step in (10, 20, 100):
            save(folder, step)
    expected = ResumePoint(step=100, outer_step=20, replicas=[0, 1], saved_replicas=2, saved_ranks=2)
    assert newest(folders) == expected


def test_nothing_is_found_where_there_is_nothing(folders):
    assert newest(folders) == ResumePoint()
    save(folders[0], 10)
    assert newest(folders, step=20) == ResumePoint()


def test_step_that_was_asked_for_is_the_only_one_looked_at(folders):
    for folder in folders:
        save(folder, 10)
        save(folder, 20)
    assert newest(folders, step=10).step == 10


def test_what_took_training_to_get_is_told_from_what_a_killed_run_was_writing(folders):
    half = folders[0] / "step-10"
    half.mkdir(parents=True)
    (half / "__0_0.distcp").write_bytes(b"half")
    assert newest_worth_keeping(folders) is None
    (half / ".metadata").write_bytes(b"... train_state.step ...")
    assert newest_worth_keeping(folders) is None, "it was killed before it could say that it was whole"
    (half / ".metadata").write_bytes(b"... layers.0.weight ...")
    assert newest_worth_keeping(folders) == half, "a model that was saved alone"
    sealed = save(folders[1], 20)
    (sealed / "__0_0.distcp").unlink()
    assert newest_worth_keeping(folders) == sealed, "a state that has been damaged"
    exported = folders[0] / "step-30"
    exported.mkdir()
    (exported / "model-00001-of-00001.safetensors").touch()
    assert newest_worth_keeping(folders) == exported


def test_newer_steps_make_room_for_a_run_that_begins_at_an_earlier_one(folders):
    for step in (10, 20, 30):
        save(folders[1], step)
    (told,) = set_aside(folders, 10)
    assert told == "replica_1/checkpoint: step-20, step-30, newer than step 10, now in checkpoint_aside_1"
    assert newest(folders).step == 10
    assert set_aside(folders, 10) == []
    save(folders[1], 20, state="b")
    set_aside(folders, 10)
    kept = [path.name for path in sorted(folders[1].parent.glob("checkpoint_aside_*/*"))]
    assert kept == ["step-20", "step-30", "step-20"]
    save(folders[1], 40)
    for folder in folders:
        exported = step_folder(folder, 50)
        exported.mkdir(parents=True)
        (exported / "model.safetensors").touch()
    manifest_path(save(folders[0], 60), 1).unlink()
    assert set_aside(folders, 10) == [
        "replica_0/checkpoint: step-50, newer than step 10, now in checkpoint_aside_1",
        "replica_1/checkpoint: step-40, step-50, newer than step 10, now in checkpoint_aside_3",
    ]
    assert newest(folders).step == 10 and (folders[0] / "step-60").exists(), "half-written steps would pile up aside"


@pytest.mark.parametrize("rank", [0, 1])
def test_checkpoint_that_a_rank_was_writing_is_never_loaded(folders, rank):
    for folder in folders:
        save(folder, 10)
        save(folder, 20)
    part = folders[1] / "step-20"
    manifest_path(part, rank).rename(manifest_path(part, rank).with_suffix(".partial"))
    found = newest(folders)
    assert (found.step, found.replicas) == (20, [0])
    assert found.ignored == [f"replica_1/checkpoint/step-20: rank {rank} had not finished writing a full state"]


@pytest.mark.parametrize("name", [".metadata", "__0_0.distcp", "__1_0.distcp"])
@pytest.mark.parametrize("damage", ["flip", "cut", "lose"])
def test_damaged_file_makes_an_older_step_the_newest(folders, name, damage):
    for folder in folders:
        save(folder, 10)
    save(folders[0], 20)
    path = folders[0] / "step-20" / name
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    match damage:
        case "flip":
            path.write_bytes(content)
        case "cut":
            path.write_bytes(content[:-1])
        case "lose":
            path.unlink()
    saved = SavedRun(RunFolder(folders[0].parents[1]))
    if damage == "flip" and name != ".metadata":  # a rank finds that
        assert saved.choose().step == 20
        assert saved.files.examine(path.parent, name)
    found = saved.choose()
    assert (found.step, found.replicas) == (10, [0, 1])
    why = "cannot be read (No such file or directory)" if damage == "lose" else "has changed since it was written"
    assert found.ignored == [f"replica_0/checkpoint/step-20: {name} {why}"]


@pytest.mark.parametrize("content", ["", "[]", "{", '{"rank": 0}', "3"])
def test_damaged_seal_is_no_seal(folders, content):
    save(folders[0], 10)
    part = save(folders[0], 20)
    manifest_path(part, 0).write_text(content)
    found = newest(folders[:1])
    assert (found.step, found.ignored) == (10, ["replica_0/checkpoint/step-20: seal-0.json cannot be read"])


def test_replica_that_has_no_part_of_any_step_is_left_to_heal(folders):
    save(folders[1], 10)
    save(folders[1], 20)
    found = newest(folders)
    assert (found.step, found.replicas, found.ignored) == (20, [1], [])


def test_newest_step_of_one_replica_goes_before_an_older_one_of_all(folders):
    for folder in folders:
        save(folder, 10, members=2)
    save(folders[0], 20, members=2)
    found = newest(folders)
    assert (found.step, found.replicas, found.ignored) == (20, [0], [])


def test_part_with_the_outer_step_goes_before_parts_without_it(folders):
    three = [*folders, folders[0].parents[1] / "replica_2" / "checkpoint"]
    for folder, outer_step in zip(three, [3, 3, 4], strict=True):
        save(folder, 20, outer_step=outer_step)
    found = newest(three)
    assert (found.outer_step, found.replicas) == (4, [2])
    assert found.ignored[0] == "replica_0/checkpoint/step-20: from an earlier outer step than the other replicas"


def test_committed_step_goes_before_a_later_one_that_a_replica_has_saved_alone(folders):
    save(folders[0], 23, outer_step=5)
    save(folders[1], 24, outer_step=4, within_window=True)
    found = newest(folders)
    assert (found.step, found.replicas, len(found.ignored)) == (23, [0], 1)
    save(folders[1], 26, outer_step=5, within_window=True)
    assert newest(folders).step == 26


@pytest.mark.parametrize("own", ["none", "half written", "damaged"])
def test_replica_takes_over_the_part_of_one_that_has_left(folders, own):
    save(folders[1], 20)
    if own != "none":
        (save(folders[0], 20) / ("seal-1.json" if own == "half written" else "__0_0.distcp")).unlink()
    found = for_replicas(folders, newest(folders), [0])
    assert found.replicas == [0] and found.notes[0].startswith("replica 0 loads the checkpoint of replica 1")
    assert (folders[0].with_name("checkpoint_aside_1") / "step-20").exists() == (own == "damaged")
    assert writer(folders, 0, 20) == 1
    again = newest(folders)
    assert [for_replicas(folders, again, wanted).replicas for wanted in ([0], [0, 1])] == [[0], [1]]


def test_retention_deletes_the_remains_of_saves_and_nothing_else_that_lacks_a_manifest(folders):
    folder = folders[0]
    for step, lost in ((10, "seal-0.json"), (20, "seal-1.json"), (90, "seal-0.json")):
        (save(folder, step) / lost).unlink()
    for step, names in ((30, ["__0_share1.note"]), (40, ["__0_0.distcp", ".metadata"]), (50, ["notes.txt"])):
        step_folder(folder, step).mkdir()
        for name in names:
            (step_folder(folder, step) / name).touch()
    manifest_path(save(folder, 60), 0).write_text("{")
    assert not is_half_written(save(folder, 70))
    deleted = sorted(path.name for path in retire(folder, 80, 5, lambda _: 5, RunHistory()))
    assert deleted == ["step-10.deleted", "step-20.deleted", "step-30.deleted"]


def test_parts_of_different_runs_are_not_taken_for_one(folders):
    three = [*folders, folders[0].parents[1] / "replica_2" / "checkpoint"]
    for folder, state in zip(three, ["old", "new", "new"], strict=True):
        save(folder, 20, state=state, replicas=3)
    found = newest(three)
    assert (found.step, found.replicas) == (20, [1, 2])
    assert found.ignored == ["replica_0/checkpoint/step-20: from a different run than the other replicas"]


def test_data_goes_on_where_whoever_read_it_has_saved_last(folders):
    away, reader = folders
    save(away, 10, positions={0: {10: "a"}})
    save(reader, 10, positions={1: {10: "b"}})
    save(reader, 20, positions={1: {20: "c"}, 0: {20: "d"}})
    save(reader, 30, positions={1: {30: "too late"}})
    found = ledger(folders, newest(folders, 20))
    assert found.left_by(1) == {0: {0: {20: "d"}, 1: {20: "d"}}, 1: {0: {20: "c"}, 1: {20: "c"}}}
    assert found.for_launch(0, running={0, 1}).keys() == {0}


def test_where_the_data_stood_is_not_taken_from_what_is_damaged(folders):
    save(folders[0], 10, positions={0: {10: "a"}})
    part = save(folders[0], 20, positions={0: {20: "b"}})
    point = newest(folders)
    positions_path(part, 1).write_bytes(b"half")
    assert ledger(folders, point).left_by(0) == {0: {0: {10: "a"}, 1: {10: "a"}}}


@pytest.mark.parametrize("change", [{"ranks": 1}, {"replicas": 3}, {}, {"start": "earlier"}])
def test_positions_from_before_the_data_was_resharded_are_not_used(folders, change):
    save(folders[1], 10, positions={1: {10: "another layout"}}, **change)
    save(folders[0], 20, positions={0: {5: "a"}}, options={} if change else {"data_layout": 2})
    assert ledger(folders, newest(folders)).of([0, 1]).keys() == {0}


def test_all_damaged_is_told_and_not_loaded(folders):
    part = save(folders[0], 10)
    (part / ".metadata").unlink()
    found = newest(folders)
    assert found.step == 0
    assert len(found.ignored) == 1


# What the checkpoints of a replica rely on in TorchTitan's


@pytest.mark.parametrize("hook", ["_save", by_release("_load", "_load_checkpoint"), "_should_save", "_find_load_step"])
def test_torchtitan_calls_the_hooks_that_are_overridden(hook):
    callers = [name for name, method in vars(CheckpointManager).items() if inspect.isfunction(method)]
    callers = [getattr(CheckpointManager, name) for name in ("save", "load", *callers) if name != hook]
    assert any(f"self.{hook}(" in inspect.getsource(caller) for caller in callers)


def test_torchtitan_puts_a_step_where_it_is_looked_for(tmp_path):
    assert "step-{step}" in inspect.getsource(CheckpointManager._create_checkpoint_id)


def test_random_numbers_go_on_where_they_were():
    def draw():
        return torch.rand(3).tolist(), random.random(), numpy.random.rand(3).tolist()

    draw()
    saved = random_state()
    drawn = draw()
    set_random_state(saved)
    assert draw() == drawn


def test_full_disk_is_called_so_whatever_the_writer_says(tmp_path, monkeypatch):
    odd = CheckpointException("write", {0: (RuntimeError("unexpected pos 704 vs 598\nand more"), None)})
    assert failure_reason(odd, tmp_path / "step-20") == "unexpected pos 704 vs 598"
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    assert failure_reason(odd, tmp_path / "step-20") == "No space left on device"


def test_file_with_links_is_verified_once_and_its_damage_counts_for_all(folders, monkeypatch):
    first, second = (save(folder, 10) / "__0_0.distcp" for folder in folders)
    second.unlink()
    second.hardlink_to(first)
    read, digest = [], hashlib.file_digest
    monkeypatch.setattr(hashlib, "file_digest", lambda file, name: read.append(file.name) or digest(file, name))
    saved = SavedRun(RunFolder(folders[0].parents[1]))
    assert saved.choose().replicas == [0, 1]
    first.write_bytes(bytes(first.stat().st_size))
    assert saved.files.examine(first.parent, first.name)
    assert saved.choose().step == 0
    assert saved.files.examine(second.parent, second.name)
    assert [name for name in read if name.endswith(".distcp")] == [str(first)]


def test_flipped_bit_anywhere_in_a_seal_is_found(folders):
    path = manifest_path(save(folders[0], 10, ranks=1), 0)
    content = path.read_bytes()
    for place in range(len(content)):
        path.write_bytes(content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :])
        assert newest(folders).step == 0, content[: place + 1]


# Saves of a real checkpointer


class Saving:
    """A single replica's checkpointer over a linear model. Its disk is full for the next ``failures`` files."""

    def __init__(self, folder, monkeypatch):
        self.reported, self.failures, self.model = [], 0, torch.nn.Linear(4, 4)
        write = rank_files._HashingFile.sync

        def sync(file):
            self.failures -= 1
            if self.failures >= 0:
                raise OSError(errno.ENOSPC, "No space left on device")
            write(file)

        monkeypatch.setattr(rank_files._HashingFile, "sync", sync)
        monkeypatch.setattr(training_checkpoints, "RETRY_SECONDS", 0.0)
        self.notes = Notes()
        config = ReplicaCheckpoints.Config(**ENABLED, interval=10, last_save_model_only=False, keep_latest_k=2)
        parts = {"model_parts": [self.model], "optimizers": {}, "lr_schedulers": {}}
        states = {"user": self.notes}
        parts |= by_release(
            {"dataloader": {}, "states": states}, {"ema": None, "extra_states": states | {"dataloader": {}}}
        )
        self.checkpoints = config.build(**parts, sd_adapter=None, base_folder=str(folder))
        context = self.context = context_of(1, report=self.reported.append, dump_folder=str(folder))
        monarch, sync, device = Monarch(), ReplicaSync(), torch.device("cpu")
        clock = self._clock = StepClock(SimpleNamespace(step=0), SimpleNamespace(steps=100))
        contents = SimpleNamespace(is_healthy=lambda: True, full_bytes=lambda *_, **__: 1)
        contents.capture = lambda: Snapshot({"weight": self.model.weight.detach()})
        self.writer = SnapshotWriter(context, monarch)
        copies = InMemoryCheckpoints(context, monarch, clock, sync, self.writer, contents, device, has_user_code=False)
        parts = {"sync": sync, "data": ReplicaData({}, None), "copies": copies, "model_parts": [self.model]}
        sizes = SimpleNamespace(is_language_model=False, step_batches=1, data=SimpleNamespace(infinite=True))
        make_up = MakeUpSteps(clock, is_on=False, may_repeat_numbers=False)
        parts["recorder"] = RunRecorder(RunRecord(), sizes, clock, make_up, Requests(clock), parts["data"])
        self.checkpoints.attach_to_replica(context, clock, None)
        self.checkpoints.join_loop(
            StateTable([]), CheckpointContents(**parts, device=device, monarch=monarch, options={VERSION: MINOR}), None
        )

    def save(self, step, last_step=False):
        self._clock.move_to(step)
        self.checkpoints.expect_save()
        return self.checkpoints.save(step, last_step)

    def events(self, kind):
        return [each for each in self.reported if isinstance(each, kind)]


class Notes:
    """A user's state, which changes in place."""

    def __init__(self):
        self.values = {"counts": torch.zeros(6)[:3], "names": {"a"}, "nested": {"number": 1}}

    def state_dict(self):
        return self.values

    def load_state_dict(self, state):
        self.values = state


@pytest.fixture
def saving(tmp_path, monkeypatch, new_store, one_rank):
    new_store()
    made = Saving(tmp_path / "replica_1", monkeypatch)
    yield made
    made.checkpoints.close()


def test_checkpoint_has_the_state_of_its_step_however_training_changes_it(saving, tmp_path, monkeypatch):
    goes_on, remove = threading.Event(), rank_files.SharedFiles.remove_old
    monkeypatch.setattr(rank_files.SharedFiles, "remove_old", lambda shares: goes_on.wait(60) and remove(shares))
    expected = copy.deepcopy({"user": saving.notes.values, **saving.model.state_dict()})
    assert saving.save(10)
    with torch.no_grad():
        for tensor in (*saving.model.parameters(), saving.notes.values["counts"]):
            tensor.add_(1)
    saving.notes.values["names"].add("b")
    saving.notes.values["nested"]["number"] = 2
    assert newest([tmp_path / "replica_1/checkpoint"]).step == 0 and saving.events(CheckpointSaved) == []
    goes_on.set()
    saving.checkpoints.maybe_wait_for_saving()
    assert newest([tmp_path / "replica_1/checkpoint"]).step == 10 and len(saving.events(CheckpointSaved)) == 1
    loaded = {"user": saving.notes, **saving.model.state_dict()}
    torch.distributed.checkpoint.load(loaded, checkpoint_id=tmp_path / "replica_1/checkpoint/step-10")
    assert saving.notes.values.pop("names") == expected["user"].pop("names")
    torch.testing.assert_close(loaded | {"user": saving.notes.values}, expected, rtol=0, atol=0)


@pytest.mark.parametrize("last", [False, True])
def test_tensor_subclasses_of_one_shape_keep_their_own_values(saving, tmp_path, last):
    from torchao.optim.subclass_8bit import OptimState8bit

    def moments(*values):
        return {str(n): OptimState8bit.zeros((256,)).copy_(torch.full((256,), each)) for n, each in enumerate(values)}

    saving.notes.values = moments(1.0, 2.0)
    saving.save(10, last_step=last)
    saving.checkpoints.maybe_wait_for_saving()
    saving.notes.values = moments(0.0, 0.0)
    torch.distributed.checkpoint.load({"user": saving.notes}, checkpoint_id=tmp_path / "replica_1/checkpoint/step-10")
    assert [float(each.dequantize()[0]) for each in saving.notes.values.values()] == [1.0, 2.0]


def test_snapshot_of_a_checkpoint_without_copies_is_freed_without_the_garbage_collector(request):
    of_other_tests = [each for each in gc.get_objects() if type(each) is SharedMapping]
    saving = request.getfixturevalue("saving")
    saving.writer.slots.keeps_copies = False
    gc.collect()
    gc.disable()  # as TorchTitan does
    try:
        saving.save(10)
        saving.checkpoints.maybe_wait_for_saving()
        until(lambda: sum(type(each) is SharedMapping for each in gc.get_objects()) == len(of_other_tests), 20)
    finally:
        gc.enable()


def test_training_goes_on_without_a_checkpoint_that_cannot_be_written(saving, tmp_path):
    for step in (10, 20, 30, 40, 50):
        saving.failures = int(step == 30)
        saving.save(step)
        saving.checkpoints.maybe_wait_for_saving()
        kept = sorted(int(path.name[5:]) for path in (tmp_path / "replica_1/checkpoint").glob("step-??"))
        assert kept == {10: [10], 20: [10, 20], 30: [10, 20], 40: [20, 40], 50: [40, 50]}[step]
    failed = [(event.replica, event.step, event.error) for event in saving.events(WriteFailed)]
    assert failed == [(1, 30, "No space left on device")] and saving.writer.slots.in_use() == set()


def test_last_checkpoint_of_a_run_is_tried_until_there_is_room(saving, tmp_path):
    saving.failures = 2
    assert saving.save(20, last_step=True) and newest([tmp_path / "replica_1/checkpoint"]).step == 20
    assert [(event.step, event.again) for event in saving.events(WriteFailed)] == [(20, True)] * 2


def test_last_checkpoint_of_a_run_has_to_be_written(saving, monkeypatch):
    monkeypatch.setattr(training_checkpoints, "FINAL_SAVE_SECONDS", 0.0)
    saving.failures = 1
    with pytest.raises(OSError, match="the last checkpoint could not be written: No space left on device"):
        saving.save(20, last_step=True)


def test_disk_that_takes_no_bytes_counts_as_a_hang(saving, monkeypatch):
    goes_on, remove = threading.Event(), rank_files.SharedFiles.remove_old
    monkeypatch.setattr(rank_files.SharedFiles, "remove_old", lambda shares: goes_on.wait(60) and remove(shares))
    saving.save(10)
    waiting, progress = (
        tasks.start(saving.checkpoints.maybe_wait_for_saving),
        saving.context.progress,
    )
    until(lambda: progress.heartbeat().seconds > 3 * background.POLL_SECONDS)
    assert progress.heartbeat().phase is TrainingPhase.PAUSE
    goes_on.set()
    waiting.result(60)
