"""A run keeps the values of options whose default has changed, whichever version began it."""

import json
import shutil
from pathlib import Path

import pytest
import torch

from monarch_titan.checkpoints.folder.choice import ResumePoint
from monarch_titan.checkpoints.folder.files import read_options, write_options
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.config.kept_defaults import keep_defaults
from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.options.given import lookup
from monarch_titan.released import VERSION
from monarch_titan.resume.run import SavedRun
from monarch_titan.titan.checks.checkpoint_checks import change_notes, check_changes, checkpoint_options, recorded
from monarch_titan.titan.configuration.changed_defaults import (
    CHANGED,
    COMPILE,
    FIRST,
    PROCESS_GROUP,
    THIRD,
    VERSION_KEY,
    last_start,
    run_defaults,
    with_version,
)
from tests.support import RELEASED_RUNS
from tests.support.checkpoints import previous, seal
from tests.support.runs.released import unpack
from tests.support.titan import option

pytestmark = pytest.mark.slow

SINCE_0_2 = {"align_windows", "weigh_by_tokens", "seed_per_replica", "sync_frozen_parameters", "outliers"}
SINCE_0_2 |= {"find_boundaries", "routing"}
SINCE_THIRD = SINCE_0_2 | {"filter_validation_files", "tokenization", "max_window_factor", "save_inner_optimizer"}
SINCE_FIRST = SINCE_THIRD | {"ramp_momentum"}

RELEASES = {
    "3c8985f": ("released_jobs", "3c8985f", FIRST, SINCE_FIRST),
    "f89a996": ("released_jobs", "f89a996", FIRST, SINCE_FIRST),
    "84bb2be": ("released_jobs", "84bb2be", THIRD, SINCE_THIRD),
    "d2270ae": ("released_float8_jobs", "between_replicas", "0.2.0", SINCE_0_2),
}
"""Commit -> its archive, its job there, its version, and the options whose default has changed since."""

GPU_RECIPE = "llama3_8b_diloco"


def released(commit: str, folder: Path) -> Path:
    archive, job, *_ = RELEASES[commit]
    return unpack(RELEASED_RUNS[3] / f"{archive}.tar.xz", folder) / job / "run"


def start(run: Path, *options: str, file: str | Path = "llama3_debug", saves: int = 0):
    """Leave the files of a start that saves the step ``saves``, or none. Returns its configuration and notes."""
    auto = ["monarch.save_inner_optimizer=auto", "torchtitan.routing=auto"] * (file == "llama3_debug")
    config = load(file, f"dump_folder={run}", "checkpoint.enable=true", *auto, *options)
    notes = keep_defaults(config, point := previous(config))
    run.mkdir(exist_ok=True)
    checkpoint_options(RunFolder(run), point)
    (run / "config.toml").write_text(with_version(to_toml(config)))
    if saves:
        (step := run / f"replica_0/checkpoint/step-{saves}").mkdir(parents=True)
        seal(step)
        write_options(step, recorded(config))
    return config, notes


def newest_in(run):
    return SavedRun(RunFolder(run)).choose()


def old(config) -> set[str]:
    """Return the last names of the options that have their old values. The others must have the new ones."""
    changes = [change for change in CHANGED if change not in (COMPILE, PROCESS_GROUP)]
    assert all(lookup(config, change.option) in (change.old, change.new) for change in changes)
    return {change.option.split(".")[-1] for change in changes if lookup(config, change.option) == change.old}


def alone(run: Path, step: int) -> Path:
    part, copy = f"replica_0/checkpoint/step-{step}", run.with_name(f"copy_{step}")
    shutil.copytree(run / part, copy / part)
    return copy


def test_new_run_has_the_new_defaults_and_stores_its_version(tmp_path):
    config, notes = start(run := tmp_path / "run", saves=10)
    assert (old(config), notes) == (set(), [])
    assert (
        read_options(run / "replica_0/checkpoint/step-10")[VERSION_KEY] == last_start(newest_in(run)).version == VERSION
    )
    config, notes = start(run)
    assert (old(config), notes) == (set(), [])


def test_released_run_with_muon_keeps_its_steps(tmp_path):
    runs = released("d2270ae", tmp_path), tmp_path / "new"
    bases = [start(run, "torchtitan.optimizer=muon")[0].torchtitan for run in runs]
    assert [(base.muon_dtype, base.muon_split_qkv) for base in bases] == [("bfloat16", False), ("auto", True)]


def test_step_that_is_copied_alone_keeps_its_values(tmp_path):
    options = "monarch.recovery.max_window_factor=2", "fault_tolerance.align_windows=false"
    start(run := tmp_path / "run", *options, saves=10)
    config, _ = start(alone(run, 10))
    assert (config.monarch.recovery.max_window_factor, config.monarch.save_inner_optimizer) == (2, "once")
    assert (config.fault_tolerance.align_windows, config.fault_tolerance.weigh_by_tokens) == (False, True)


@pytest.mark.parametrize("commit", RELEASES)
def test_released_run_keeps_its_values_through_every_later_start(commit, tmp_path):
    run, (*_, version, expected) = released(commit, tmp_path), RELEASES[commit]
    assert run_defaults(newest_in(run)).version == last_start(newest_in(run)).version == version
    expected = expected | {"save_inner_optimizer"}  # the run of d2270ae has stored "each"
    for saves in (0, 0, 16, 0, 24):
        config, (note,) = start(run, saves=saves)
        assert old(config) == expected
        assert all(name in note for name in expected) and note.count(" = ") == len(expected)
    assert old(start(alone(run, 24))[0]) == expected


@pytest.mark.parametrize("started", [False, True])
@pytest.mark.parametrize("commit", RELEASES)
def test_released_step_that_is_copied_alone_has_the_defaults_of_its_release(commit, started, tmp_path):
    run = released(commit, tmp_path)
    if started:  # it adds options.json to the steps that have none
        start(run)
    copy = alone(run, 8)
    for _ in range(3):
        assert old(start(copy)[0]) == RELEASES[commit][3]


@pytest.mark.parametrize("commit", RELEASES)
def test_stored_configuration_is_the_input_file(commit, tmp_path, monkeypatch):
    run = released(commit, tmp_path)
    monkeypatch.chdir(run.parent)
    for saves in (0, 16, 0):
        config, _ = start(run, file=run / "config.toml", saves=saves)
        assert old(config) == RELEASES[commit][3] | {"save_inner_optimizer"}
    assert (run / "config.toml").read_text().count("Written by") == 1


def test_option_that_is_set_wins_and_is_kept_once_it_is_saved(tmp_path):
    run = released("d2270ae", tmp_path)
    start(run, saves=16)
    assert start(run, "fault_tolerance.align_windows=true")[0].fault_tolerance.align_windows
    assert not start(run)[0].fault_tolerance.align_windows
    start(run, "fault_tolerance.align_windows=true", saves=24)
    config, (note,) = start(run)
    assert config.fault_tolerance.align_windows and "align_windows" not in note
    assert not start(run, "checkpoint.load_step=16")[0].fault_tolerance.align_windows


@pytest.mark.parametrize("commit", ["f89a996", "84bb2be"])
def test_start_without_checkpoints_is_a_new_run_that_leaves_the_old_one_its_values(commit, tmp_path):
    run = released(commit, tmp_path)
    assert old(start(run, "checkpoint.enable=false")[0]) == set()
    for _ in range(2):
        assert old(start(run)[0]) == RELEASES[commit][3]


def test_named_momentum_gets_no_ramp_from_a_step_that_stores_none(tmp_path):
    config, _ = start(alone(released("d2270ae", tmp_path), 8), "fault_tolerance.outer_optimizer.momentum=0.8")
    assert config.fault_tolerance.outer_optimizer.ramp_momentum is False


@pytest.mark.parametrize(
    ("commit", "version", "group"),
    [("84bb2be", "2.16", "gloo"), ("84bb2be", "2.13", "auto"), ("d2270ae", "2.16", "auto")],
)
def test_gloo_and_an_uncompiled_model_travel_with_the_step(commit, version, group, tmp_path, monkeypatch):
    load(GPU_RECIPE)  # imports torchao, which chooses its own imports by torch's version
    monkeypatch.setattr(torch, "__version__", type(torch.__version__)(version))
    start(run := released(commit, tmp_path), file=GPU_RECIPE, saves=16)
    config, _ = start(alone(run, 16), file=GPU_RECIPE)
    assert (config.fault_tolerance.process_group, option(config, "compile.enable")) == (group, False)


def test_compiled_run_stays_compiled_in_a_copy_of_its_step(tmp_path):
    start(run := tmp_path / "run", "fault_tolerance.process_group=nccl", file=GPU_RECIPE, saves=16)
    config, notes = start(alone(run, 16), file=GPU_RECIPE)
    assert (config.fault_tolerance.process_group, option(config, "compile.enable"), notes) == ("auto", True, [])


def test_new_entries_are_no_changed_options(tmp_path):
    before, _ = start(tmp_path / "run", "fault_tolerance.seed_per_replica=false")
    then = json.loads(json.dumps(recorded(before))) | {VERSION_KEY: "0.2.9"}
    now, _ = start(tmp_path / "run")
    check_changes(then, now)
    assert change_notes(then, now, ResumePoint(step=10)) == []
