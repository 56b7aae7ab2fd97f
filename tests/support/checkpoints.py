"""Checkpoint folders without a trainer."""

import dataclasses
import pickle
from types import SimpleNamespace

from monarch_titan.checkpoints.folder.step_files import RankManifest
from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.resume.checks import keep_shards, require_resumable, with_changes
from monarch_titan.resume.previous import choose, saved_run
from monarch_titan.runtime import shared_files
from monarch_titan.training.saving.manifest_writer import CapturedValues, ManifestWriter
from monarch_titan.training.saving.rank_files import CheckpointItem, SaveActivity, write_file


def save(folder, step, *, state="a", ranks=2, replicas=2, positions=None, options=None, **fields):
    """A replica's whole checkpoint; positions are by shard and batches drawn, the same on each rank."""
    part = folder / f"step-{step}"
    shared_files.refresh(part)
    part.mkdir(parents=True)
    (part / ".metadata").write_bytes(b"train_state")
    fields = {"outer_step": step // 5, "batches": step} | fields
    for rank in range(ranks):
        weights = CheckpointItem(name="weights", value=lambda rank=rank: bytes([step, rank]) * 100)
        file = write_file(part / f"__{rank}_0.distcp", [weights], SaveActivity())
        manifest = RankManifest(rank=rank, ranks=ranks, replicas=replicas, state=f"{state}{rank}", **fields)
        capture = CapturedValues(manifest=manifest, loader_states=pickle.dumps(positions or {}), committed=[])
        seals = ManifestWriter(folder, options or {}, KnownPositions())
        seals.collect(capture, [])
        seals.write(part, capture, [file], SimpleNamespace(as_options=dict))  # a test gives all options
    return part


def seal(part, **fields):
    """Make a folder count as a checkpoint without files, and return it."""
    part.mkdir(parents=True, exist_ok=True)
    RankManifest(**{"rank": 0, "ranks": 1, "replicas": 1, "outer_step": 1, "state": "a", "batches": 1} | fields).write(
        part
    )
    return part


def previous(config):
    """Return the checkpoint that a configuration continues."""
    return choose(config, saved_run(config))


def resume_point(config, saved=None):
    """Return that checkpoint as a start adapts it to the options, without the checks of the model."""
    saved = saved or saved_run(config)
    point = choose(config, saved)
    require_resumable(config, saved, point)
    if not point.step:
        return point
    return with_changes(config, saved, dataclasses.replace(point, notes=keep_shards(config, point)))


def flip(path):
    """Change one bit in the middle of a file, and so of all its links."""
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
