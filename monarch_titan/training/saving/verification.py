"""The ranks of a replica compare the replica's checkpoint with the checksums, before any of them loads it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import torch.distributed as dist

from monarch_titan.checkpoints.folder.step_files import (
    CheckpointCorrupt,
    FileDamaged,
    RankManifest,
    manifest_path,
    read_manifest,
    verify,
)
from monarch_titan.rank.progress import ProgressTracker, TrainingPhase
from monarch_titan.runtime import shared_files

THREADS = 4
"""Threads with which each rank verifies files. Hashing releases the GIL."""


def verify_checkpoint(folder: Path, progress: ProgressTracker) -> None:
    """Verify all files of a step's folder, with all ranks. Raises FileDamaged on all."""
    faults: list[FileDamaged | None] = [None] * dist.get_world_size()
    with progress.waiting(TrainingPhase.PAUSE):
        own = _first_fault(folder, progress)
    with progress.waiting():  # a rank whose disk hangs is found by its own heartbeats
        dist.all_gather_object(faults, own)
    if fault := next(filter(None, faults), None):
        raise fault


def files_of_rank(folder: Path, rank: int, ranks: int) -> list[tuple[RankManifest, str]]:
    """Return a rank's share of the files.

    If the number of ranks is unchanged, these are the files that the rank loads next, from the page cache.

    Raises CheckpointCorrupt.
    """
    writers = read_manifest(folder, 0).ranks
    manifests = [read_manifest(folder, writer) for writer in range(rank % writers, writers, ranks)]
    files = [(manifest, name) for manifest in manifests for name in manifest.files]
    sharers = range(rank % writers, ranks, writers)  # more ranks than before divide the files of one writer
    return files[sharers.index(rank) :: len(sharers)]


def _first_fault(folder: Path, progress: ProgressTracker) -> FileDamaged | None:
    try:
        shared_files.wait_for(manifest_path(folder, 0))  # the controller has seen it
        files = files_of_rank(folder, dist.get_rank(), dist.get_world_size())
    except CheckpointCorrupt as error:
        return FileDamaged(manifest_path(folder, 0).name, f"or another manifest is not usable: {error}")
    pool = ThreadPoolExecutor(THREADS)
    try:
        for checked in as_completed([pool.submit(verify, folder, *file) for file in files]):
            with progress.waiting(TrainingPhase.PAUSE):  # each file gets the whole time limit
                checked.result()
    except FileDamaged as fault:
        return fault
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    return None
