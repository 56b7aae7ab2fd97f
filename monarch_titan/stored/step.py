"""The files and facts that a step of an earlier checkpoint format lacks.

``checkpoints/folder/step_files.py`` lists what each format has added.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import itertools
import json
from collections.abc import Callable, Collection
from pathlib import Path

from monarch_titan.checkpoints.folder.reader_keys import readers_in
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.retention import complete_step_dirs
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import (
    CONFIG,
    is_borrowed,
    positions_path,
    read_manifest,
    read_positions,
)
from monarch_titan.options.given import lookup
from monarch_titan.runtime import shared_files
from monarch_titan.stored.config import config_text, has_this_version, read_config
from monarch_titan.stored.options import step_options


def upgraded_point(point: ResumePoint, run: RunFolder, last_config: Path | None) -> ResumePoint:
    """Return a checkpoint with its ``config.toml``, and with its options in today's form. Raises OSError.

    Args:
        last_config: the run's ``config.toml``, if the start that wrote it has used these checkpoints.
    """
    if point.step_dir is None:
        return point
    if is_borrowed(point.step_dir):  # TorchTitan has saved it, and this start has checked it
        return dataclasses.replace(point, config_file=last_config)
    file = config_of(point.step_dir, run) or last_config
    return dataclasses.replace(point, config_file=file, options=step_options(point.step_dir, file))


def config_of(step_dir: Path, run: RunFolder) -> Path | None:
    """Return a step's ``config.toml``. The steps before format 3 have none, and share one in the run's folder."""
    return next(filter(shared_files.exists, (step_dir / CONFIG, run.config_of_older_steps)), None)


def needs_shared_config(run: RunFolder) -> bool:
    """Return whether steps rely on the run's ``config.toml``, so that a start must keep a copy of that file."""
    if has_this_version(config_text(run.config)):
        return False
    return any(config_of(step_dir, run) is None for step_dir in complete_step_dirs(run.all_checkpoints()))


def files_beside_steps(run: RunFolder) -> list[Path]:
    """Return the files in a run's folder that a step has had in its own folder only since format 3."""
    paths = (run.config, run.config_of_older_steps, run.first_model, *run.data_manifests.glob("*"))
    return [path for path in paths if shared_files.exists(path) and path.is_file()]


def writer_of(step_dir: Path) -> int:
    """Return the replica that wrote a checkpoint. Before format 3, it is one whose shard is at the saved batch.

    Of several such, it is the last: replica 0 may take its own checkpoint for a peer's, but not the reverse.
    """
    manifest = read_manifest(step_dir, 0)
    if manifest.replica is not None:
        return manifest.replica
    shards = [shard for shard, states in read_positions(step_dir, 0).items() if manifest.batches in states]
    return max(shards, default=0)


def has_one_of_several_shards(point: ResumePoint) -> bool:
    """Return whether a replica without peers has saved the step, beside shards that nobody read. 0.2.0 allowed that."""
    return point.saved_replicas > 1 and not read_manifest(point.step_dirs[point.replicas[0]], 0).state


def vocabulary_checksum(folder: str) -> str | None:
    """Return the ``tokens`` in a ``first_model.json`` of format 3, which has no tokenizer, for a tokenizer's folder."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        vocabulary = json.loads(Path(folder, "tokenizer.json").read_bytes())["model"]["vocab"]
        return hashlib.sha256(json.dumps(vocabulary, sort_keys=True).encode()).hexdigest()[:16]
    return None


def rank_degrees(point: ResumePoint, require_intact: Callable[[Path, Collection[str]], None]) -> dict[str, int] | None:
    """Return ``pp`` and ``dp`` of a step from before format 4, if its files tell them.

    Args:
        require_intact: gets and verifies large files of a step, or raises CheckpointCorrupt.
    """
    step_dir = point.step_dirs[point.replicas[0]]
    ranks = point.saved_ranks
    if ranks == 1:
        return {"pp": 1, "dp": 1}
    if config := read_config(step_dir / CONFIG):
        kinds = ("pipeline", "context", "tensor")
        pp, cp, tp = (lookup(config, f"parallelism.{kind}_parallel_degree", 1) for kind in kinds)
        return {"pp": pp, "dp": ranks // (pp * cp * tp)}
    manifest = read_manifest(step_dir, 0)
    if not manifest.state:  # without peers, the positions are entries of torch's checkpoint
        count = len(readers_in({key.removeprefix("dataloader."): None for key in _keys(step_dir)}))
        return {"pp": 1, "dp": count} if count else None
    shard = point.replicas[0] if manifest.replica is None else manifest.replica
    require_intact(step_dir, [positions_path(step_dir, rank).name for rank in range(ranks)])
    readers: list[int] = []
    for rank in range(ranks):
        if states := read_positions(step_dir, rank).get(shard):
            readers += readers_in(states[max(states)])
    if len(readers) != ranks:
        return None
    restarts = sum(later < earlier for earlier, later in itertools.pairwise(readers))  # each stage has all readers
    return {"pp": 1 + restarts, "dp": len(set(readers))}


def _keys(step_dir: Path) -> list[str]:
    from torch.distributed.checkpoint import FileSystemReader

    metadata = shared_files.require(step_dir / ".metadata", lambda _: FileSystemReader(step_dir).read_metadata())
    return list(metadata.state_dict_metadata)
