"""Which checkpoint a run goes on from: never one that is not whole, and the same for all replicas."""

from __future__ import annotations

import errno
import inspect
import os
import pickle
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch.distributed.checkpoint.api import CheckpointException
from torchtitan.components.checkpointer import CheckpointManager

from monarch_titan.control.checkpoints import (
    RankManifest,
    ResumePoint,
    is_model,
    ledger,
    manifest_path,
    newest,
    newest_worth_keeping,
    positions_path,
    set_aside,
    step_folder,
)
from monarch_titan.control.recovery import RecoveryPolicy
from monarch_titan.training.checkpoints import checkpointer as training_checkpoints
from monarch_titan.training.checkpoints.checkpointer import ReplicaCheckpoints
from monarch_titan.training.checkpoints.extra_state import random_state, set_random_state
from monarch_titan.training.progress import Progress


@pytest.fixture
def folders(tmp_path):
    return [tmp_path / f"replica_{replica}" / "checkpoint" for replica in range(2)]


def save(folder, step, *, state="a", ranks=2, replicas=2, members=0, positions=None):
    """A replica's whole checkpoint; positions are by shard and batches drawn, the same on each rank."""
    part = folder / f"step-{step}"
    part.mkdir(parents=True)
    (part / ".metadata").write_bytes(b"train_state")
    for rank in range(ranks):
        (part / f"__{rank}_0.distcp").write_bytes(bytes([step, rank]) * 100)
        positions_path(part, rank).write_bytes(pickle.dumps(positions or {}))
        names = [f"__{rank}_0.distcp", positions_path(part, rank).name] + [".metadata"] * (rank == 0)
        values = {"rank": rank, "ranks": ranks, "replicas": replicas, "outer_step": step // 5, "batches": step}
        RankManifest.of(part, names, state=f"{state}{rank}", members=members, **values).write(part)
    return part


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


def test_what_was_written_before_a_run_began_can_be_left_out(folders):
    for step, written in ((10, 100.0), (20, 50.0)):
        os.utime(manifest_path(save(folders[0], step), 0), (written, written))
    assert newest(folders).step == 20
    assert newest(folders, since=75.0).step == 10
    assert newest(folders, since=200.0).step == 0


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
    told = set_aside(folders, 10, is_model)
    assert told == [
        f"replica_{replica}/checkpoint: step-50, newer than step 10, now in checkpoint_aside_{number}"
        for replica, number in ((0, 1), (1, 3))
    ]
    assert newest(folders).step == 40


@pytest.mark.parametrize("rank", [0, 1])
def test_checkpoint_that_a_rank_was_writing_is_never_loaded(folders, rank):
    for folder in folders:
        save(folder, 10)
        save(folder, 20)
    part = folders[1] / "step-20"
    manifest_path(part, rank).rename(manifest_path(part, rank).with_suffix(".partial"))
    found = newest(folders)
    assert (found.step, found.replicas) == (10, [0, 1])
    assert found.ignored == [f"replica_1/checkpoint/step-20: rank {rank} had not finished writing a full state"]


@pytest.mark.parametrize("name", [".metadata", "__0_0.distcp", "__1_0.distcp"])
@pytest.mark.parametrize("damage", ["flip", "cut", "lose"])
def test_damaged_file_makes_an_older_step_the_newest(folders, name, damage):
    for folder in folders:
        save(folder, 10)
        save(folder, 20)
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
    found = newest(folders)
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


def test_older_step_of_all_goes_before_a_newer_one_of_some(folders):
    for folder in folders:
        save(folder, 10)
    save(folders[0], 20)
    assert newest(folders).step == 10


def test_replica_that_could_not_save_for_long_does_not_cost_the_others_their_training(folders):
    for folder in folders:
        save(folder, 10, members=2)
    save(folders[0], 20, members=2)
    found = newest(folders)
    assert (found.step, found.replicas) == (10, [0, 1])
    assert found.ignored == ["step-20: saved by 1 of 2 replicas"]
    save(folders[0], 30, members=2)
    found = newest(folders)
    assert (found.step, found.replicas) == (30, [0])


def test_step_is_whole_when_all_have_it_who_were_there(folders):
    """The other replica had left the run, or was being relaunched: the newest step is not given up for an older one."""
    for folder in folders:
        save(folder, 10, members=2)
    save(folders[0], 20, members=1)
    found = newest(folders)
    assert (found.step, found.replicas) == (20, [0])
    save(folders[0], 30, members=3)
    save(folders[1], 30, members=3)
    assert newest(folders).step == 30, "the third is not to be in this run"


def test_parts_of_different_runs_are_not_taken_for_one(folders):
    three = [*folders, folders[0].parents[1] / "replica_2" / "checkpoint"]
    for folder, state in zip(three, ["old", "new", "new"], strict=True):
        save(folder, 20, state=state, replicas=3)
    found = newest(three)
    assert (found.step, found.replicas) == (20, [1, 2])
    assert found.ignored == ["replica_0/checkpoint/step-20: from a different run than the other parts"]


def test_data_goes_on_where_whoever_read_it_has_saved_last(folders):
    away, reader = folders
    save(away, 10, positions={0: {10: "a"}})
    save(reader, 10, positions={1: {10: "b"}})
    save(reader, 20, positions={1: {20: "c"}, 0: {20: "d"}})
    save(reader, 30, positions={1: {30: "too late"}})
    found = ledger(folders, 20)
    assert found.left_by(1) == {0: {0: {10: "a", 20: "d"}, 1: {10: "a", 20: "d"}}, 1: {0: {20: "c"}, 1: {20: "c"}}}
    assert found.for_launch(0, running={0, 1}).keys() == {0}


def test_where_the_data_stood_is_not_taken_from_what_is_damaged(folders):
    save(folders[0], 10, positions={0: {10: "a"}})
    part = save(folders[0], 20, positions={0: {20: "b"}})
    positions_path(part, 1).write_bytes(b"half")
    assert ledger(folders, 20).left_by(0) == {0: {0: {10: "a"}, 1: {10: "a"}}}


def test_all_damaged_is_told_and_not_loaded(folders):
    part = save(folders[0], 10)
    (part / ".metadata").unlink()
    found = newest(folders)
    assert found.step == 0
    assert len(found.ignored) == 1


# What the checkpoints of a replica rely on in TorchTitan's


@pytest.mark.parametrize("hook", ["_save", "_load", "_should_save", "_find_load_step"])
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


@pytest.fixture
def full_disk(tmp_path, monkeypatch):
    """A replica's checkpoints whose writer finds the disk full, after it has written a part; and what is reported."""
    reported = []

    def save(self, curr_step, last_step=False):
        part = step_folder(tmp_path, curr_step)
        part.mkdir()
        (part / "__0_0.distcp").write_bytes(b"half")
        error = OSError(errno.ENOSPC, "No space left on device")
        raise CheckpointException("write", {1: (error, None)})

    monkeypatch.setattr(CheckpointManager, "_save", save)
    monkeypatch.setattr(CheckpointManager, "_should_save", lambda *_: True)
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    monkeypatch.setattr(torch.distributed, "all_reduce", lambda *_: None)
    monkeypatch.setattr(training_checkpoints, "RETRY_SECONDS", 0.0)
    checkpoints = object.__new__(ReplicaCheckpoints)
    checkpoints.enable, checkpoints.folder, checkpoints.save_future = True, str(tmp_path), None
    checkpoints.last_save_model_only = False
    checkpoints.trainer = SimpleNamespace(
        membership=None,
        context=SimpleNamespace(replica=1, report=reported.append, progress=Progress(RecoveryPolicy())),
        device="cpu",
        config=SimpleNamespace(monarch=SimpleNamespace(shards=2)),
        recorded_options={},
    )
    yield checkpoints, reported
    checkpoints.enable = False  # its end would close what was never made


def test_training_goes_on_without_a_checkpoint_that_cannot_be_written(tmp_path, full_disk):
    checkpoints, reported = full_disk
    assert not checkpoints.save(20)
    assert [(event.replica, event.step, event.error) for event in reported] == [(1, 20, "No space left on device")]
    assert list(tmp_path.iterdir()) == [], "what was written of it takes the place of the next"


def test_full_disk_is_called_so_whatever_the_writer_says(full_disk, monkeypatch):
    checkpoints, _ = full_disk
    odd = CheckpointException("write", {0: (RuntimeError("unexpected pos 704 vs 598"), None)})
    assert checkpoints._failure_reason(odd) == "unexpected pos 704 vs 598"
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=4096))
    assert checkpoints._failure_reason(odd) == "No space left on device"


def test_last_checkpoint_of_a_run_is_tried_until_there_is_room(full_disk, monkeypatch):
    checkpoints, reported = full_disk
    write, folder = CheckpointManager._save, step_folder(Path(checkpoints.folder), 20)
    monkeypatch.setattr(
        CheckpointManager, "_save", lambda *step: folder.mkdir() if len(reported) == 2 else write(*step)
    )
    assert checkpoints.save(20, last_step=True)
    assert [(event.step, event.again) for event in reported[:2]] == [(20, True)] * 2


def test_last_checkpoint_of_a_run_has_to_be_written(full_disk, monkeypatch):
    monkeypatch.setattr(training_checkpoints, "FINAL_SAVE_SECONDS", 0.0)
    checkpoints, _ = full_disk
    with pytest.raises(OSError, match="the last checkpoint could not be written: No space left on device"):
        checkpoints.save(20, last_step=True)


def test_checkpoint_that_fails_while_training_goes_on_is_reported_when_the_next_is_due(
    tmp_path, full_disk, monkeypatch
):
    def wait(self):
        raise CheckpointException("write", {0: (RuntimeError("the file was cut short\nand more"), None)})

    checkpoints, reported = full_disk
    monkeypatch.setattr(CheckpointManager, "_wait_for_saving", wait)
    checkpoints.save_future, checkpoints._saving_step = object(), 10
    checkpoints.maybe_wait_for_saving()
    assert [(event.step, event.error) for event in reported] == [(10, "the file was cut short")]
    assert checkpoints.save_future is None
