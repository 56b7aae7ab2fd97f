"""Every run keeps its model, unless the user has turned checkpoints off."""

import shutil
from unittest.mock import Mock

import pytest

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.cli.demo import demo_config
from monarch_titan.cli.trial_folder import trial_folder
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.resolve import resolve
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.job_fit import check_disk
from monarch_titan.titan import installed
from tests.support.checkpoints import seal

pytestmark = pytest.mark.slow

JOB = "torchtitan.module=llama3", "torchtitan.config=llama3_8b"


def kept(config, **how):
    options = installed.titan_options(resolve(config, **how).config)
    return options.checkpoints_kept if options.checkpoints else None


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ("", 2),
        ("checkpoint.interval=7", 2),
        ("checkpoint.last_save_in_hf=true", 2),
        ("checkpoint.keep_latest_k=10", 10),
        ("checkpoint.enable=true", 10),
        ("monarch.scheduler=slurm", 10),
        ("checkpoint.enable=false", None),
    ],
)
def test_run_keeps_two_checkpoints_unless_it_has_saved_before_or_says_otherwise(options, count):
    loaded = load_given(find(None, [*JOB, *options.split()]))
    assert kept(loaded.config) == count
    assert any("is saved" in note for note in loaded.notes) == (count is None)


def test_program_that_moves_to_a_cluster_keeps_ten_and_torchrun_none():
    config = load_given(find(None, JOB)).config
    assert kept(config, torchrun=True) is None
    config.monarch.scheduler = "slurm"
    assert kept(config) == 10


@pytest.mark.parametrize(
    ("options", "free", "total", "previous", "is_refused"),
    [
        ("", 89, 500, NEW_RUN, True),
        ("", 90, 500, NEW_RUN, False),  # 8.03 billion parameters of 12 bytes
        ("", 0, 0, NEW_RUN, False),
        ("", 1, 500, ResumePoint(step=10), False),
        ("checkpoint.enable=false", 1, 500, NEW_RUN, False),
        ("checkpoint.folder=s3://bucket/run", 1, 500, NEW_RUN, False),
        ("monarch.scheduler=skypilot", 1, 500, NEW_RUN, False),
    ],
)
def test_new_run_needs_room_for_one_checkpoint(monkeypatch, options, free, total, previous, is_refused):
    config = resolve(load_given(find(None, [*JOB, *options.split()])).config).config
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=free * 2**30, total=total * 2**30))
    if is_refused:
        with pytest.raises(ConfigError, match=r"room for a checkpoint of at least 89\.7 GiB.*enable = false"):
            check_disk(config, previous)
    else:
        check_disk(config, previous)


def test_trial_takes_a_folder_without_checkpoints(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("outputs/demo", "outputs/demo-2", "outputs/demo-3"):
        assert demo_config([], damage=False).dump_folder == folder
        seal(tmp_path / folder / "replica_0/checkpoint/step-20")
    assert trial_folder(load("llama3_debug", "dump_folder=mine"), "other") == "mine"
    assert trial_folder(load("llama3_debug", "dump_folder=outputs/demo/"), "other") == "outputs/demo-4"
