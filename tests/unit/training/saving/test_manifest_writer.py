"""The last files of a checkpoint: what its manifest covers, and that a power cut cannot leave it without them."""

import os
import pickle
import stat

import pytest

from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import (
    CheckpointCorrupt,
    RankManifest,
    read_options,
    read_positions,
    verified,
)
from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.titan.text.local_text import MANIFEST
from monarch_titan.training.saving.manifest_writer import CapturedValues, ManifestWriter
from tests.support.checkpoints import save


def seal(seals, folder, committed=(), offered=()):
    folder.mkdir()
    (folder / ".metadata").write_text("tensors")
    manifest = RankManifest(rank=0, ranks=1, replicas=3, outer_step=1, state="", batches=8)
    capture = CapturedValues(manifest=manifest, loader_states=pickle.dumps({0: {8: "own"}}), committed=committed)
    seals.collect(capture, [pickle.dumps(loader_states) for loader_states in offered])
    seals.write(folder, capture, [], RunRecord())
    return folder


def test_contents_and_names_of_all_files_are_durable_before_their_manifest(tmp_path, monkeypatch):
    synced = []
    """In order: the inode and size of a file, or a name in a folder."""

    def fsync(descriptor):
        status = os.fstat(descriptor)
        synced.extend(os.listdir(descriptor) if stat.S_ISDIR(status.st_mode) else [(status.st_ino, status.st_size)])

    def content(name):
        status = (part / name).stat()
        return status.st_ino, status.st_size

    monkeypatch.setattr(os, "fsync", fsync)
    part = save(tmp_path, 5)
    for manifest in verified(part):
        name = f"seal-{manifest.rank}.json"
        before = set(synced[: synced.index(content(name))])
        assert before >= {"step-5", *manifest.files}
        assert before >= set(map(content, manifest.files.keys() - {".metadata"}))  # torch writes that one
        assert name in synced


def test_change_of_any_file_is_noticed_and_the_configuration_is_that_of_the_start(tmp_path):
    (tmp_path / "data_manifests").mkdir()
    for name in ("config.toml", "first_model.json", "data_manifests/a.json"):
        (tmp_path / name).write_text("at the start")
    seals = ManifestWriter(tmp_path, {MANIFEST: "a.json"}, KnownPositions())
    (tmp_path / "config.toml").write_text("edited")
    part = seal(seals, tmp_path / "step-8")
    assert (part / "config.toml").read_text() == "at the start"
    assert read_options(part) == {MANIFEST: "a.json", **RunRecord().as_options()}
    for name in (".metadata", "options.json", "data-0.pickle", "config.toml", "first_model.json", "data_manifest.json"):
        intact = (part / name).read_bytes()
        (part / name).write_bytes(intact[::-1])
        with pytest.raises(CheckpointCorrupt, match=f"{name} has changed"):
            verified(part)
        (part / name).write_bytes(intact)


def test_lost_list_of_data_files_costs_no_checkpoint(tmp_path):
    part = seal(ManifestWriter(tmp_path, {MANIFEST: "a.json"}, KnownPositions()), tmp_path / "step-8")
    assert "data_manifest.json" not in verified(part)[0].files


def test_each_shard_gets_its_committed_position_or_else_the_closest_before_it(tmp_path):
    seals = ManifestWriter(tmp_path, {}, KnownPositions({2: {1: "far", 3: "close", 6: "later"}}))
    offered = [{0: {8: "a peer's"}, 1: {4: "earlier", 8: "committed", 9: "later"}}]
    expected = {0: {8: "own"}, 1: {8: "committed"}, 2: {3: "close"}}
    assert read_positions(seal(seals, tmp_path / "step-8", [8, 8, 5], offered), 0) == expected
    assert read_positions(seal(seals, tmp_path / "step-9", [8, 8, 5]), 0) == expected, "also once that peer has failed"
