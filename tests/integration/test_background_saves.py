"""Checkpoints are written while training continues, have the common state once, and are complete or plainly not."""

from __future__ import annotations

import shutil

import torch

from monarch_titan.checkpoints.folder.resume_choice import newest
from monarch_titan.checkpoints.folder.step_files import manifest_path
from monarch_titan.control.events import CheckpointSaved, ReplicaFailed, Resumed
from tests.support.in_trainers.mishaps import SAVE_STAGES, mishap
from tests.support.runs.harness import PEER_WAITS, TrainingRun, load_checkpoint

SAVES = "checkpoint.enable=true", "checkpoint.interval=5", "fault_tolerance.sync_steps=5"


def parts(run, step):
    return sorted(run.folder.glob(f"replica_*/checkpoint/step-{step}"))


def stored_bytes(folder, name):
    """Return the tensor that a key stands for, as (inode, offset)."""
    metadata = torch.distributed.checkpoint.FileSystemReader(folder).read_metadata()
    places = (place for index, place in metadata.storage_data.items() if index.fqn == name)
    return {((folder / place.relative_path).stat().st_ino, place.offset) for place in places}


def test_common_state_is_stored_once_and_each_folder_loads_alone(tmp_path):
    options = (*SAVES, "monarch.save_inner_optimizer=once", "lr_scheduler.total_steps=15")
    with TrainingRun(tmp_path, *options, "training.steps=10") as run:
        assert run.finish() == 0, run.terminal()
    assert "checkpoint of step 5 saved" in run.terminal()
    for step in (5, 10):  # from a snapshot, and from the trainer's own tensors
        folders, name = parts(run, step), "layers.0.attention.wo.weight"

        def places(*names, folders=folders):
            return len(set().union(*(stored_bytes(folder, each) for folder in folders for each in names)))

        assert places(name, f"replica.sync.globals.{name}") == places(f"replica.sync.momentum.{name}") == 1
        assert places(f"optimizer.state.{name}.exp_avg") == 1
        files = [path for folder in folders for path in folder.iterdir() if path.suffix in (".distcp", ".positions")]
        on_disk = {path.stat().st_ino: path.stat().st_size for path in files}
        assert sum(each.bytes for each in run.events(CheckpointSaved) if each.step == step) == sum(on_disk.values())
    whole = load_checkpoint(parts(run, 5)[1])
    shutil.copytree(parts(run, 5)[1], tmp_path / "backup")
    for folder in (*parts(run, 5), parts(run, 10)[0]):
        shutil.rmtree(folder)
    torch.testing.assert_close(load_checkpoint(tmp_path / "backup"), whole, rtol=0, atol=0)
    with TrainingRun(tmp_path, *options, "training.steps=15") as run:
        assert run.finish() == 0, run.terminal()
        assert [(each.step, each.replicas) for each in run.events(Resumed)] == [(10, [0, 1, 2])]
        assert "replica 0 loads the checkpoint of replica 1" in " ".join(run.terminal().split())


def test_kill_at_any_stage_leaves_no_part_that_looks_complete_and_spares_the_part_of_the_peer(tmp_path):
    options = (*SAVES, "monarch.num_replicas=2", "monarch.procs_per_host=2", PEER_WAITS, "training.steps=35")
    with TrainingRun(tmp_path, *options, *mishap("kills_in_saves")) as run:
        assert run.finish() == 0, run.terminal()
    assert [each.replica for each in run.events(ReplicaFailed)] == [1] * len(SAVE_STAGES)
    folders, incomplete = [run.folder / f"replica_{replica}/checkpoint" for replica in (0, 1)], 0
    for step in range(5, 40, 5):
        sealed = [n for n, each in enumerate(folders) if manifest_path(each / f"step-{step}", 0).exists()]
        assert sealed[0] == 0 and newest(folders, step).replicas == sealed
        weights = [load_checkpoint(folders[replica] / f"step-{step}")["norm.weight"] for replica in sealed]
        assert torch.equal(weights[0], weights[-1])
        incomplete += len(sealed) == 1
    assert incomplete >= len(SAVE_STAGES) - 1  # it saves a step again if it heals in that step's quorum
