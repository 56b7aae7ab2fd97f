"""A step of many replicas, from the real writers of one rank each, and what it costs the controller to resume it."""

import os
import pickle
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from monarch_titan.checkpoints.folder.positions import ledger
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import RankManifest
from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.resume.run import SavedRun
from monarch_titan.training.saving import rank_files
from monarch_titan.training.saving.manifest_writer import CapturedValues, ManifestWriter

STEP = 20
POSITION_BYTES = 4000
"""As in a real run."""


def position(replica):
    return str(replica).encode().rjust(POSITION_BYTES)


def save_all(run, replicas, rank=0):
    """Save one step with each replica as a thread."""
    savers = [rank_files.SavingPeer(folder=run.step_dir(each, STEP), is_done=lambda: False) for each in range(replicas)]
    common = [
        rank_files.CheckpointItem(name=f"{each}.weight", value=lambda: b"a weight", size=8) for each in range(1000)
    ]

    def save(replica):
        (folder := savers[replica].folder).mkdir(parents=True)
        (folder / ".metadata").touch()
        place = {"savers": savers, "own": replica, "rank": rank, "occasion": ""}
        shares = rank_files.SharedFiles(**place, activity=rank_files.SaveActivity(), longest_wait=300)
        shares.offer_positions(positions := pickle.dumps({replica: {STEP: position(replica)}}))
        written = [file for file, _ in shares.write([], common)]
        fields = {"replica": replica, "replicas": replicas, "outer_step": 1, "state": "a", "batches": STEP}
        manifest = RankManifest(rank=0, ranks=1, **fields)
        capture = CapturedValues(manifest=manifest, loader_states=positions, committed=[STEP] * replicas)
        seals = ManifestWriter(run.path, {}, KnownPositions())
        seals.collect(capture, shares.offered_positions())
        seals.write(folder, capture, written, RunRecord())

    with (
        mock.patch.object(rank_files, "SHARE_WAIT_SECONDS", 300),
        mock.patch.object(os, "fsync"),
        ThreadPoolExecutor(replicas) as pool,
    ):
        list(pool.map(save, range(replicas)))


def _bytes_read():
    return int(Path("/proc/self/io").read_text(encoding="ascii").split()[1])


def measure(folder, replicas):
    """Return the names of a step, and the controller's costs until each replica has the positions for its launch."""
    save_all(run := RunFolder(folder), replicas)
    costs = {"names": len(list(folder.glob("*/*/*/*")))}
    with mock.patch.object(os, "stat", side_effect=os.stat) as stat:
        ledger(run.all_checkpoints(), SavedRun(run).choose())
    costs["stat calls"] = stat.call_count
    before = _bytes_read()
    tracemalloc.start()
    point = SavedRun(run).choose()
    positions = ledger(run.all_checkpoints(), point)
    launches = [pickle.dumps(positions.for_launch(each, (), loads=True)) for each in point.replicas]
    costs["memory"] = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    costs["bytes read"] = _bytes_read() - before
    assert len(launches) == replicas
    assert positions.of(range(replicas)) == {each: {0: {STEP: position(each)}} for each in range(replicas)}
    return costs
