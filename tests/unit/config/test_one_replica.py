"""A run that can have only one replica has no outer momentum, unless the user or its checkpoint asks for it."""

import pytest

from monarch_titan.checkpoints.folder.choice import NEW_RUN, ResumePoint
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
