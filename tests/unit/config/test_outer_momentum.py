"""One replica, and trained weights, have no outer momentum, unless the user or a checkpoint asks for it."""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from monarch_titan.checkpoints.folder.resume_choice import NEW_RUN, ResumePoint
from monarch_titan.config.loader import find, load, load_given
from monarch_titan.config.resolve import resolve
from monarch_titan.config.writer import to_toml
from monarch_titan.config_registry import llama3_debug_diloco

BASE = "torchtitan.module=llama3", "torchtitan.config=llama3_debugmodel"
PLAIN = (1.0, 0.0)
DILOCO = (0.7, 0.9)


def job(*options):
    return load_given(find(None, [*BASE, *options])).config


def outer(config, previous=NEW_RUN):
    section = resolve(config, previous).config.fault_tolerance
    assert section.enable
    return section.outer_optimizer.lr, section.outer_optimizer.momentum


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("monarch.target_gpu=MI325X", PLAIN),
        ("monarch.scheduler=slurm", PLAIN),
        ("monarch.num_replicas=2", DILOCO),
        ("monarch.max_replicas=2", DILOCO),
        ("fault_tolerance.enable=true", DILOCO),
        ("fault_tolerance.sync_steps=20", DILOCO),
    ],
)
def test_default_follows_the_replicas_and_the_users_options(option, expected):
    assert outer(job(option)) == expected


def test_recipe_and_program_follow_the_same_rule():
    assert outer(load("llama3_debug", "monarch.num_replicas=1")) == PLAIN
    for config in (job("monarch.num_replicas=2"), llama3_debug_diloco()):
        config.monarch.num_replicas = 1
        assert outer(config) == PLAIN
        config.fault_tolerance.sync_steps = 5
        assert outer(config) == DILOCO


@pytest.mark.parametrize(("began", "expected"), [("monarch.num_replicas=2", DILOCO), ("monarch.spares=0", PLAIN)])
def test_resumed_run_keeps_its_outer_optimizer(tmp_path, began, expected):
    (file := tmp_path / "config.toml").write_text(to_toml(resolve(job(began)).config))
    assert outer(job("monarch.num_replicas=1"), ResumePoint(step=20, config_file=file)) == expected


def from_weights(folder, norm=0.5, *options):
    if not (folder / ".metadata").exists():
        dcp.save({"norm.weight": torch.full([4], norm)}, checkpoint_id=folder, no_dist=True)
    return job("monarch.num_replicas=2", f"checkpoint.initial_load_path={folder}", *options)


@pytest.mark.parametrize(
    ("folder", "norm", "option", "expected"),
    [
        ("converted", 0.5, "fault_tolerance.sync_steps=10", PLAIN),
        ("published", 1.0, "checkpoint.initial_load_in_hf=true", PLAIN),
        ("converted", 0.5, "fault_tolerance.outer_optimizer.lr=0.7", DILOCO),
        ("converted", 0.5, "checkpoint.initial_load_model_only=false", DILOCO),
        ("seed", 1.0, "debug.seed=0", DILOCO),
        ("seed_of_offset_norms", 0.0, "debug.seed=0", DILOCO),
        ("run/replica_0/model/step-9", 0.5, "debug.seed=0", DILOCO),
    ],
)
def test_new_run_on_trained_weights_has_no_momentum(tmp_path, folder, norm, option, expected):
    assert outer(from_weights(tmp_path / folder, norm, option)) == expected


@pytest.mark.parametrize(("norm", "expected"), [(0.5, PLAIN), (1.0, DILOCO)])
def test_resume_and_later_phase_keep_the_outer_optimizer(tmp_path, norm, expected):
    text = to_toml(resolve(from_weights(tmp_path / "first", norm)).config)
    later = from_weights(tmp_path / "step-20")
    (file := tmp_path / "step-20/config.toml").write_text(text)
    assert outer(later) == expected
    for config in (from_weights(tmp_path / "trained"), job("monarch.num_replicas=2")):
        assert outer(config, ResumePoint(step=20, config_file=file)) == expected
