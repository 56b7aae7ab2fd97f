"""Whole starts, with replicas as threads: damaged checkpoints, new clusters, experiments and branches."""

import contextlib
import errno
import os
import re
import shlex
import shutil
from unittest.mock import MagicMock, Mock

import pytest

from monarch_titan.checkpoints.folder import step_files as checkpoint_files
from monarch_titan.checkpoints.folder.step_files import FileDamaged, read_manifest, read_manifests, verified
from monarch_titan.cli.main import main
from monarch_titan.control.events import (
    CheckpointDamaged,
    DownloadStarted,
    ReplicaFailed,
    Restarted,
    Resumed,
    RunStarted,
)
from monarch_titan.errors import ConfigError, RunFailed
from monarch_titan.training.saving import verification
from tests.support.buckets import damage, steps_in
from tests.support.checkpoints import flip, save
from tests.support.threads.actions import fall_behind, kill
from tests.support.threads.reference import Reference
from tests.support.threads.run import ALONE, CHECKPOINTS, CONFIG
from tests.support.titan import says

pytestmark = pytest.mark.slow

SAVING = (CHECKPOINTS, "checkpoint.interval=4")
URL = "checkpoint.folder=s3://runs/a"
OTHER_LR = "optimizer.param_groups.0.optimizer_kwargs.lr=0.5"
NO_FAILURE = "monarch.recovery.max_failures=1"
SHARE = "__0_share0.distcp"
OWN = "__0_0.distcp"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("load_only", ["false", "true"])
@pytest.mark.last_case_in_ci
def test_ranks_rule_out_a_damaged_step_and_the_run_takes_the_one_before(run, load_only):
    run.train(*SAVING)
    flip(run.checkpoint(8) / SHARE)
    run.train(*SAVING, NO_FAILURE, f"checkpoint.load_only={load_only}")
    assert run.events(Resumed, "step") == [8, 4]
    assert f"step-8: {SHARE} has changed since it was written" in run.events(CheckpointDamaged, "reason")[0]
    assert run.events(ReplicaFailed) == []
    assert (run.folder / "replica_0/checkpoint_aside_1/step-8").exists() == (load_only == "false")
    run.assert_weights(Reference().windows(2))


def test_replica_whose_own_file_is_damaged_heals(run):
    run.train(*SAVING, "training.steps=4")
    flip(run.checkpoint(4, replica=1) / OWN)
    run.train(*SAVING, NO_FAILURE)
    assert run.events(CheckpointDamaged, "replica") == [1]
    assert run.events(Restarted) == []
    assert run.commits("step", replica=1)[-1] == 8


@pytest.mark.parametrize("option", ["training.steps=12", "checkpoint.load_step=8", "monarch.skip_data=[8,1]"])
@pytest.mark.last_case_in_ci
def test_run_never_begins_again_and_never_leaves_a_step_that_was_named(run, option):
    run.train(ALONE, *SAVING)
    for step in (4, 8):
        flip(run.checkpoint(step) / OWN)
    step = 4 if option.startswith("training") else 8
    with pytest.raises(RunFailed, match=f"step-{step}: {OWN} has changed"):
        run.train(ALONE, *SAVING, option)
    assert run.checkpoint(step).exists()


def test_restart_passes_its_own_damaged_step_and_saves_it_again(run):
    run.before(step=10, replica=0, do=fall_behind)
    run.before(step=10, replica=0, do=lambda _: flip(run.checkpoint(8) / OWN))
    for step in (10, 11):
        run.before(step=step, replica=0, do=kill)
    run.train(ALONE, *SAVING, "training.steps=12")
    assert run.events(Restarted, "step") == [8, 4, 8]
    run.assert_weights(Reference(1).windows(3))


@pytest.mark.not_in_ci
def test_step_before_a_damaged_one_is_resharded_again(run):
    texts = *SAVING, "torchtitan.config=on_texts"
    run.train(*texts, ALONE, "training.steps=4")
    run.train(*texts)
    flip(run.checkpoint(8) / SHARE)
    inputs = []
    for option in ("checkpoint.load_step=-1", "checkpoint.load_step=4"):
        run.inputs.clear()
        run.train(*texts, ALONE, "monarch.max_replicas=3", option)
        assert "was divided among 1 x 1 ranks, and now is among 3 x 1" in run.events(Resumed, "notes")[-1][-1]
        inputs.append(list(run.inputs))
    assert inputs[0] == inputs[1] != []


def test_host_that_misreads_an_intact_file_rules_nothing_out(run, monkeypatch):
    def misread(part, manifest, name):
        monkeypatch.setattr(verification, "verify", verify)
        raise FileDamaged(OWN, "has changed")

    run.train(ALONE, *SAVING)
    verify = verification.verify
    monkeypatch.setattr(verification, "verify", misread)
    run.train(ALONE, *SAVING)
    (cause,) = run.events(ReplicaFailed, "cause")
    assert cause.startswith(f"FileDamaged: {OWN} has changed")
    assert run.events(Restarted, "step") == [8]


@pytest.mark.parametrize("ranks", [1, 2, 3, 16])
def test_any_number_of_ranks_verifies_each_file_once(tmp_path, ranks):
    part = save(tmp_path, 5, ranks=3)
    manifests = read_manifests(part)
    names = [name for rank in range(ranks) for _, name in verification.files_of_rank(part, rank, ranks)]
    assert sorted(names) == sorted(name for manifest in manifests for name in manifest.files)


@pytest.mark.parametrize("writer", range(5))
@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_resume_on_fewer_ranks_finds_damage_in_the_file_of_any_writer(tmp_path, monkeypatch, ranks, writer):
    part = save(tmp_path, 5, ranks=5)
    flip(part / (name := min(read_manifest(part, writer).files)))
    faults = []
    for rank in range(ranks):
        monkeypatch.setattr(verification, "dist", Mock(get_rank=lambda rank=rank: rank, get_world_size=lambda: ranks))
        faults.append(verification._first_fault(part, MagicMock(**{"waiting.return_value": contextlib.nullcontext()})))
    assert [name in str(fault) for fault in faults if fault] == [True]


def test_edited_configuration_and_other_file_times_reset_no_data(run):
    def edit(replica):
        fall_behind(replica)
        os.utime(run.checkpoint(4) / "seal-0.json", (1, 1))
        with (run.folder / "config.toml").open("a") as file:
            file.write("# a note\n")

    run.before(step=6, replica=0, do=edit)
    run.before(step=6, replica=0, do=kill)
    run.train(ALONE, *SAVING, "checkpoint.exclude_from_loading=[dataloader]")
    assert run.events(Restarted, "step") == [4]
    run.assert_weights(Reference(1).windows(2))


def test_bucket_repairs_a_damaged_file(run, bucket):
    run.train(*SAVING, URL, "training.steps=4")
    flip(run.checkpoint(4) / SHARE)
    run.train(*SAVING, URL)
    assert run.events(DownloadStarted, "step", "bytes") == [(4, (run.checkpoint(4) / SHARE).stat().st_size)]
    assert verified(run.checkpoint(4, replica=1))
    run.assert_weights(Reference().windows(2))


def test_new_cluster_continues_the_run_from_the_step_before_a_damaged_object(run, bucket):
    run.train(*SAVING, URL, "training.steps=4")
    ((run_id, start_id),) = run.events(RunStarted, "run_id", "start_id")
    run.train(*SAVING, URL)
    damage(bucket, 8, replica=0, file=SHARE)
    shutil.rmtree(run.folder)
    run.train(*SAVING, URL)
    assert "is missing or damaged in s3://runs/a/step-8." in run.events(CheckpointDamaged, "reason")[0]
    assert run.events(DownloadStarted, "step") == run.events(Resumed, "step") == [8, 4]
    assert run.events(RunStarted, "run_id") == [run_id]
    assert read_manifest(run.checkpoint(4), 0).start == start_id != read_manifest(run.checkpoint(8), 0).start
    run.assert_weights(Reference().windows(2))


@pytest.mark.parametrize(
    "option", [OTHER_LR, "checkpoint.load_step=4", "lr_scheduler.decay_ratio=0.2", "monarch.skip_data=[4,1]"]
)
@pytest.mark.ci(case="load_step")
def test_experiment_does_not_take_the_url_of_a_stopped_run(run, bucket, store, option):
    run.train(ALONE, *SAVING, URL, "training.steps=4")
    home = run.folder
    run.folder = home.with_name("trial")
    store.changes.clear()
    with pytest.raises(ConfigError, match=f"belongs to the run in {home}, ") as error:
        run.train(ALONE, *SAVING, URL, option)
    assert says(error.value, f"this start has another {re.split('=|.0.', option)[0]}")
    assert not run.folder.exists()
    assert main(["chaos", str(CONFIG), f"dump_folder={run.folder}", "monarch.fork_server=false", *SAVING, URL]) == 2
    assert store.changes == []
    run.train(ALONE, *SAVING, URL)
    assert steps_in(bucket) == [8, 4]


@pytest.mark.parametrize("source", ["{run} --step 4", "s3://runs/a --step 4", "{run}/replica_0/checkpoint/step-4"])
@pytest.mark.last_case_in_ci
def test_branch_trains_on_with_its_printed_command_and_only_reads_the_run(run, store, capsys, source):
    for steps in (4, 8):
        run.train(ALONE, *SAVING, URL, f"training.steps={steps}")
    home = run.folder
    before = contents(home)
    run_ids = run.events(RunStarted, "run_id")
    store.changes.clear()
    run.folder = home.with_name("a trial")
    assert main(["branch", *source.format(run=home).split(), str(run.folder)]) == 0
    _, _, config, *options = shlex.split(capsys.readouterr().out.splitlines()[-1])
    run.train(*options, config=config)
    run.assert_weights(Reference(1).windows(2))
    assert run.events(Resumed, "step") == [4]
    assert run.events(RunStarted, "run_id") != run_ids
    assert contents(home) == before
    assert store.lasting_changes() == []


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ("run new --step 7", "RUN_DIR must have a whole checkpoint of step 7, got 'run': its steps are 5."),
        ("run s3://runs/b", "NEW_FOLDER must be a folder, got a URL: give that to train, as checkpoint.folder."),
        ("run run", "NEW_FOLDER must be a new or an empty folder, got 'run' with replica_0."),
        ("run/step-5 new", "run/step-5 must be a whole checkpoint: rank 0 had not finished writing a full state."),
    ],
)
def test_branch_that_is_refused_leaves_nothing(tmp_path, monkeypatch, capsys, arguments, line):
    monkeypatch.chdir(tmp_path)
    save(tmp_path / "run/replica_0/checkpoint", 5)
    assert main(["branch", *arguments.split()]) == 2
    assert capsys.readouterr().err == f"monarch-titan: error: {line}\n"
    assert os.listdir() == ["run"]


@pytest.mark.not_in_ci
def test_experiment_at_the_same_path_deletes_no_step_and_is_not_followed(run, bucket):
    options = ALONE, *SAVING, URL, "checkpoint.keep_latest_k=2"
    run.train(*options, "training.steps=4")
    kept = run.folder.rename(run.folder.with_name("kept"))
    for steps in (5, 6, 7):
        run.train(*options, OTHER_LR, f"training.steps={steps}")
    assert steps_in(bucket) == [7, 6, 4]
    shutil.rmtree(run.folder)
    kept.rename(run.folder)
    with pytest.raises(ConfigError, match="has resumed from step 4 with other options"):
        run.train(*options)


@pytest.mark.parametrize("fault", ["error", "wrong bytes"])
def test_failing_storage_ends_the_run_and_rules_out_no_step(run, bucket, monkeypatch, fault):
    def misread(path):
        if path.suffix != ".distcp":
            return sha256(path)
        if fault == "error":
            raise OSError(errno.EIO, "Input/output error")
        return "another hash"

    run.train(ALONE, *SAVING, URL)
    sha256 = checkpoint_files._sha256
    monkeypatch.setattr(checkpoint_files, "_sha256", misread)
    kind, words = (
        (OSError, "distcp cannot be accessed: Input/output") if fault == "error" else (RunFailed, "FileDamaged")
    )
    with pytest.raises(kind, match=words):  # replicas as threads pass an unexpected error on
        run.train(ALONE, *SAVING, URL, NO_FAILURE)
    assert run.checkpoint(8).exists()
    assert steps_in(bucket) == [8]


@pytest.mark.not_in_ci
def test_options_act_once_also_if_each_job_has_only_the_bucket(run, bucket):
    for steps in (4, 8):
        run.train(ALONE, *SAVING, URL, "checkpoint.keep_latest_k=0", f"training.steps={steps}")
    once = "checkpoint.keep_latest_k=0", "checkpoint.load_step=4", "checkpoint.exclude_from_loading=[dataloader]"
    resumed = []
    for steps in (8, 12):
        shutil.rmtree(run.folder)
        run.train(ALONE, *SAVING, URL, *once, f"training.steps={steps}")
        resumed += run.events(Resumed, "step")
    assert resumed == [4, 8] and run.inputs[8:] == run.inputs[:8]


def test_no_command_takes_the_step_of_another_run(run, capsys):
    run.train(ALONE, *SAVING, "training.steps=4")
    save(run.checkpoint(4).parent, 8, start="another")
    for command in (["branch", str(run.folder), f"{run.folder}-new"], ["export", str(run.folder)]):
        assert main(command) == 2
        assert "another run has saved replica_0/checkpoint/step-8" in capsys.readouterr().err
