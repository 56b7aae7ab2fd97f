"""The checkpoints of whole trainers: when they are written, what they hold, and starts with other options."""

import errno
import io
import os
import shutil
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import torch
from torch.distributed.checkpoint import FileSystemReader

from monarch_titan.checkpoints.folder.step_files import RankManifest, read_manifest, read_positions, verified
from monarch_titan.control.events import CheckpointSaved, Resumed, Step, WriteFailed
from monarch_titan.control.trainer_reports import OuterStepCommitted, SaveStarted, TrainerFinished
from monarch_titan.errors import ConfigError, RunFailed
from monarch_titan.training.saving.manifest_writer import ManifestWriter
from monarch_titan.training.saving.save import _captured
from tests.support.in_trainers.own_callback import HOOKS
from tests.support.runs.harness import load_checkpoint
from tests.support.threads.actions import kill, request, scale_weights, wait_until
from tests.support.threads.model import batch
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, COPIES, SYNCHRONOUS, WITHOUT_PEERS

pytestmark = pytest.mark.slow

ARGUMENTS = "optimizer.param_groups.0.optimizer_kwargs"
TOO_FEW = ("monarch.min_replicas=2", "monarch.recovery.max_failures=1", "monarch.recovery.respawns=1")


def test_checkpoint_follows_the_outer_step_after_each_interval_and_old_ones_go(run):
    run.train(
        CHECKPOINTS,
        "fault_tolerance.sync_steps=2",
        "checkpoint.interval=3",
        "checkpoint.keep_latest_k=2",
        "training.steps=9",
    )
    assert run.events(CheckpointSaved, "step", "outer_step", "members", replica=1) == [(4, 2, 2), (6, 3, 2), (9, 5, 2)]
    assert run.events(SaveStarted, "step", replica=1) == [4, 6]
    assert sorted(os.listdir(run.checkpoint(9).parent)) == ["step-6", "step-9"]

    folder = run.checkpoint(6, replica=1)
    (manifest,) = verified(folder)
    assert (manifest.replica, manifest.replicas, manifest.batches, manifest.within_window) == (1, 2, 6, False)
    assert manifest.state == read_manifest(run.checkpoint(6), 0).state != read_manifest(run.checkpoint(9), 0).state
    assert {path.name for path in folder.iterdir() if path.suffix != ".note"} == {*manifest.files, "seal-0.json"}
    assert [path.stat().st_nlink for path in folder.glob("*share*.distcp")] == [2, 2]
    assert [read_positions(folder, 0)[shard][6] for shard in (0, 1)] == [{"next": 6}] * 2
    torch.testing.assert_close(load_checkpoint(folder)["head"], Reference().windows(3, steps=2).weights["head"])


def test_continued_run_keeps_the_ramp_of_the_outer_momentum_and_a_factor_without_its_callback(run):
    options = CHECKPOINTS, "fault_tolerance.sync_steps=5", "fault_tolerance.outer_optimizer.ramp_momentum=true"
    run.before(step=1, replica=1, do=request("set_lr_factor", 0.5))
    run.train(*options, HOOKS, "training.steps=5")
    for steps in (10, 15):
        run.train(*options, f"training.steps={steps}")
    expected = Reference().windows(steps=5, momentum=1 / 6)
    expected.lr /= 2
    run.assert_weights(expected.windows(steps=5, momentum=2 / 7).windows(steps=5, momentum=3 / 8))
    assert run.commits("outer_step", "first_batch") == [(3, 10)]
    assert run.events(OuterStepCommitted, "outer_step", "batches", replica=0) == [(2, 10), (3, 15)]


def test_fragments_and_float8_residuals_continue_bit_for_bit_from_a_checkpoint_and_from_copies(run):
    options = CHECKPOINTS, "checkpoint.interval=4", "float8_comm.between_replicas=true", "float8_comm.min_numel=1"
    options += "fault_tolerance.num_fragments=2", "fault_tolerance.fragment_update_alpha=0.5", "training.steps=7"
    run.train(*options)
    uninterrupted = run.events(TrainerFinished, "outer_step", "state")
    for replica in (0, 1):
        run.before(step=6, replica=replica, do=kill)
    run.train(*options, COPIES, "checkpoint.load_step=4")
    assert run.events(Step, "step", replica=0) == [5, 6, 7]
    assert run.events(TrainerFinished, "outer_step", "state") == uninterrupted


def test_new_options_of_the_optimizer_are_applied(run):
    run.train(ALONE, CHECKPOINTS, "training.steps=4")
    new = {"lr": 0.01, "weight_decay": 0.3, "betas": [0.8, 0.95], "eps": 0.01}
    run.train(ALONE, CHECKPOINTS, *(f"{ARGUMENTS}.{name}={value}" for name, value in new.items()))
    expected = Reference(1).windows()
    expected.optimizers[0].param_groups[0].update(new)
    expected.lr = new["lr"]
    run.assert_weights(expected.windows())
    assert run.events(Resumed, "notes") == [[]]


def test_gradients_are_averaged_after_outer_steps_with_the_optimizer_of_one_replica(run):
    run.train(CHECKPOINTS, "training.steps=4")
    run.train(CHECKPOINTS, SYNCHRONOUS, "training.steps=6")
    run.assert_weights(Reference().windows().synchronous_steps(2))


def test_data_that_a_start_has_reset_is_not_reset_again_after_a_failure(run):
    options = ALONE, CHECKPOINTS, "checkpoint.interval=4"
    run.train(*options, "training.steps=4")
    run.before(step=10, replica=0, do=kill)
    run.train(*options, "training.steps=10", "checkpoint.exclude_from_loading=[dataloader]")
    expected = Reference(1).windows()
    expected.next_batch.clear()
    run.assert_weights(expected.windows().windows(steps=2))
    assert run.commits("seen_batches") == [[4], [6]]


def test_start_that_is_refused_or_saves_nothing_moves_no_checkpoint(run, tmp_path):
    options = ALONE, CHECKPOINTS, "checkpoint.interval=4", "torchtitan.config=on_texts"
    run.train(*options)
    before = sorted(run.folder.glob("replica_*/*/step-*"))
    options += ("checkpoint.load_step=4", "training.steps=9")
    (tmp_path / "other.txt").write_text("Another text")
    with pytest.raises(ConfigError, match=r"dataloader\.dataset_path must hold the .*checkpoint\.exclude_from_loading"):
        run.train(*options, f"dataloader.dataset_path='{tmp_path}/other.txt'")
    run.train(*options, "checkpoint.load_only=true")
    assert run.events(CheckpointSaved) == []
    assert sorted(run.folder.glob("replica_*/*/step-*")) == before


def test_skipped_data_is_not_skipped_again_after_a_later_checkpoint(run):
    options = *WITHOUT_PEERS, CHECKPOINTS, "checkpoint.interval=1"
    run.train(*options, "training.steps=1")
    run.before(step=3, replica=0, do=kill)
    run.train(*options, "training.steps=3", "monarch.skip_data=[1,3]")
    assert run.inputs == [batch(0, number)[0][0].tolist() for number in (0, 4, 5)]


def test_final_model_is_written_once_and_also_by_a_start_that_has_nothing_to_train(run):
    options = CHECKPOINTS, "checkpoint.last_save_model_only=true", "training.steps=2"
    for _ in range(2):
        run.train(*options)
        first, second = run.folder.glob("replica_*/model/step-2")
        assert (first / ".metadata").samefile(second / ".metadata")
        torch.testing.assert_close(load_checkpoint(first), dict(Reference().windows(steps=2).weights))
        shutil.rmtree(first)
        shutil.rmtree(second)


def lose_replica(run, replica, *options):
    """Fail the run in its second window, because too few replicas are left."""
    run.before(step=6, replica=replica, do=kill)
    with pytest.raises(RunFailed, match="the others have saved step"):
        run.train(CHECKPOINTS, *TOO_FEW, "checkpoint.last_save_model_only=true", "training.steps=12", *options)


def test_last_replica_saves_within_its_window_and_the_next_start_takes_the_outer_step(run):
    lose_replica(run, 1)
    assert read_manifest(run.checkpoint(8), 0).within_window
    assert run.events(TrainerFinished, "step", "outer_step", "interrupted") == [(8, 1, True)]
    assert list(run.folder.glob("*/model")) == []
    run.train(CHECKPOINTS, ALONE, "training.steps=9")
    run.assert_weights(Reference().windows().windows(shards={0: 0}).windows(steps=1, shards={0: 0}))


def test_window_in_the_checkpoint_of_another_replica_is_given_up(run):
    lose_replica(run, 0)
    run.train(CHECKPOINTS, ALONE, "training.steps=9")
    assert run.commits("contributed", "seen_batches") == [(False, [4, 4]), (True, [5, 4])]
    assert run.inputs[-1:] == batch(0, 4)[0].tolist()


def test_last_replica_saves_the_global_state_if_it_is_an_outlier(run):
    run.before(step=7, replica=0, do=scale_weights())
    lose_replica(run, 1)
    saved = load_checkpoint(run.checkpoint(8))
    for name, expected in Reference().windows().weights.items():
        torch.testing.assert_close(saved[name], expected)
    assert read_manifest(run.checkpoint(8), 0).batches == 4
    assert not any(state["exp_avg"].any() for state in run.replicas[0].optimizer.state.values())


def test_too_few_replicas_save_at_the_step_of_the_furthest(run):
    run.before(step=7, replica=0, do=wait_until(lambda: run.replicas[0].context.save_now))
    run.before(step=5, replica=1, do=wait_until(lambda: run.replicas[1].context.save_now))
    lose_replica(run, 2, "monarch.num_replicas=3", "monarch.min_replicas=3")
    assert run.events(CheckpointSaved, "step", "outer_step") == [(7, 1)] * 2


def cut_off(replica):
    replica.tell = AsyncMock()
    replica.context.members.abandon()


def test_replicas_without_a_controller_each_save_alone(run):
    for replica in (0, 1):
        run.before(step=3, replica=replica, do=cut_off)
    with pytest.raises(RunFailed, match="could not reach the controller stopped the run at step 4"):
        run.train(CHECKPOINTS, "fault_tolerance.sync_steps=2")
    assert run.events(CheckpointSaved, "outer_step", "members") == [(1, 1)] * 2


def test_checkpoint_whose_manifest_fails_is_reported_and_costs_no_older_one(run, monkeypatch):
    write = RankManifest.write

    def fail_at_step_3(manifest, folder):
        if folder.name == "step-3":
            raise OSError(errno.EDQUOT, "no quota")
        write(manifest, folder)

    monkeypatch.setattr(RankManifest, "write", fail_at_step_3)
    run.train(*WITHOUT_PEERS, CHECKPOINTS, "checkpoint.interval=1", "checkpoint.keep_latest_k=2", "training.steps=4")
    assert run.events(WriteFailed, "step", "error") == [(3, "no quota")]
    assert sorted(os.listdir(run.checkpoint(4).parent)) == ["step-2", "step-4"]


@pytest.mark.parametrize("option", [SYNCHRONOUS, "monarch.save_inner_optimizer=once"])
def test_model_and_inner_optimizer_can_be_on_disk_once(run, option):
    run.train(CHECKPOINTS, "training.steps=1", option)
    places = FileSystemReader(run.checkpoint(1)).read_metadata().storage_data
    links = {index.fqn: (run.checkpoint(1) / place.relative_path).stat().st_nlink for index, place in places.items()}
    assert [links[name] for name in ("head", "optimizer.state.head.exp_avg", "usage")] == [2, 2, 1]


def test_list_is_saved_as_it_was_when_the_save_began():
    losses = [1.0]
    saved = _captured(losses)
    losses.append(2.0)
    assert torch.load(io.BytesIO(saved())) == [1.0]


SAVED_AGAIN = CHECKPOINTS, "training.steps=4"


def save_before_the_outer_step(run):
    """Let the replicas save alone at the end of their window. The next start takes its outer step, and saves again."""
    for replica in range(2):
        run.before(step=4, replica=replica, do=cut_off)
    with pytest.raises(RunFailed):
        run.train(*SAVED_AGAIN)
    (run.checkpoint(4) / "KEEP").touch()


def assert_saved_again(run):
    assert verified(run.checkpoint(4))[0].outer_step == 1 and (run.checkpoint(4) / "KEEP").exists()
    assert [path.name for path in run.checkpoint(4).parent.iterdir()] == ["step-4"]


def test_step_that_is_saved_again_keeps_its_checkpoint_until_the_new_one_is_complete(run, monkeypatch):
    save_before_the_outer_step(run)
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(ManifestWriter, "write", lambda *_: 1 / 0)
        run.train(*SAVED_AGAIN)
    assert [verified(run.checkpoint(4, replica))[0].outer_step for replica in range(2)] == [0, 0]
    run.train(*SAVED_AGAIN)
    run.assert_weights(Reference().windows(1))
    assert_saved_again(run)


@pytest.mark.parametrize("renamed", ["step-4", "step-4.replacing", "KEEP"])
@pytest.mark.last_case_in_ci
def test_next_start_finishes_a_replacement_after_a_crash(run, monkeypatch, renamed):
    save_before_the_outer_step(run)
    shutil.rmtree(run.checkpoint(4, 1))
    rename = Path.rename
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(Path, "rename", lambda path, target: 1 / 0 if path.name == renamed else rename(path, target))
        run.train(*SAVED_AGAIN)
    run.train(*SAVED_AGAIN)
    assert run.events(Step) == []
    assert_saved_again(run)


def test_next_start_takes_back_a_replaced_checkpoint_that_has_no_successor(run):
    save_before_the_outer_step(run)
    for replica in range(2):
        run.checkpoint(4, replica).rename(run.checkpoint(4, replica).with_suffix(".replaced"))
    run.train(*SAVED_AGAIN)
    assert run.events(Step) == []
    run.assert_weights(Reference().windows(1))


def test_replica_waits_for_no_share_of_a_peer_that_saves_its_step_again(run):
    save_before_the_outer_step(run)
    shutil.rmtree(run.checkpoint(4, 1))
    run.train(*SAVED_AGAIN)
    assert max(run.events(CheckpointSaved, "seconds")) < 1
