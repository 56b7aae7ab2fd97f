"""A run is continued with other options: which of them are named, and which are refused."""

from __future__ import annotations

import copy

import pytest

from monarch_titan import ConfigError
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.config.loader import load
from monarch_titan.titan.checks.checkpoint_checks import change_notes, check_changes, recorded
from tests.support.checkpoints import resume_point, save
from tests.support.titan import MINOR, named, says

ARGUMENTS = "optimizer.param_groups.0.optimizer_kwargs"
LINEAR = ("lr_scheduler.warmup_steps=2", "lr_scheduler.decay_ratio=null")


def config(*options):
    return load("llama3_debug", "debug.seed=0", "monarch.procs_per_host=1", "checkpoint.enable=true", *LINEAR, *options)


def lines(before, after, step=20):
    """The notes of a start with options ``after`` that continues a run with options ``before``."""
    found = ResumePoint(step=step, saved_ranks=1, saved_replicas=3)
    return list(map(named, change_notes(recorded(config(*before)), config(*after), found)))


@pytest.mark.parametrize(
    ("before", "after", "jump"),
    [
        (["training.steps=20"], ["training.steps=40"], "from 0.056 to 0.53"),
        (["training.steps=20", "lr_scheduler.total_steps=20"], ["training.steps=40"], "from 0.056 to 0.53"),
        (["training.steps=100"], ["training.steps=30"], "from 0.83 to 0.36"),
    ],
)
def test_jump_of_the_learning_rate_is_named(before, after, jump):
    (line,) = lines(before, after)
    assert line.startswith(f"the learning rate jumps {jump} of its maximum")
    assert says(line, "To avoid this, give every start of a run the same lr_scheduler.total_steps")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["training.steps=40"], ["training.steps=40"]),
        (["training.steps=20", "lr_scheduler.total_steps=40"], ["training.steps=40"]),
        (["training.steps=20"], ["training.steps=21"]),
        (["training.steps=1000"], ["training.steps=2000"]),
        (["training.steps=40"], ["training.steps=40", f"{ARGUMENTS}.lr=1"]),
        (["training.steps=20", "lr_scheduler.decay_ratio=0"], ["training.steps=40", "lr_scheduler.decay_ratio=0"]),
    ],
)
def test_no_jump_is_named_where_there_is_none(before, after):
    assert lines(before, after) == []


def test_no_jump_is_named_in_a_warm_up():
    warm_up = "lr_scheduler.warmup_steps=10"
    assert lines(["training.steps=20", warm_up], ["training.steps=40", warm_up], step=5) == []


def test_options_of_the_first_start_are_named_where_they_are_not_applied(tmp_path):
    weights = f"checkpoint.initial_load_path={tmp_path}"
    assert lines([], ["debug.seed=7", weights]) == [
        "debug.seed = 7 is not applied: the random state comes from the checkpoint",
        named(f'checkpoint.initial_load_path = "{tmp_path}" is not applied: the weights come from the checkpoint'),
    ]
    assert lines([weights], []) == lines([weights, "debug.seed=7"], [weights, "debug.seed=7"]) == []


def test_other_ranks_begin_with_the_new_seed():
    found = ResumePoint(step=20, saved_ranks=2, saved_replicas=3)
    assert change_notes(recorded(config()), config("debug.seed=7"), found) == []


def test_other_data_needs_no_note_unless_its_position_is_left_out():
    path = "dataloader.dataset_path=docs"
    assert lines([], [path]) == []
    assert lines([], [path, "checkpoint.exclude_from_loading=[dataloader]"]) == [
        "dataloader is not loaded, and begins anew"
    ]


@pytest.mark.parametrize(
    ("option", "rule"),
    [
        pytest.param(
            f"{ARGUMENTS}.amsgrad=true",
            f"{ARGUMENTS}.amsgrad must be false, as when the checkpoint was written, got tr",
            marks=pytest.mark.until(3, "later releases have no amsgrad and no DistMuon in a file"),
        ),
        pytest.param(
            "optimizer.param_groups.0.optimizer_name=DistMuon",
            'optimizer_name must be "Adam", as when the checkpoint',
            marks=pytest.mark.until(3, "later releases have no amsgrad and no DistMuon in a file"),
        ),
        ("torchtitan.optimizer=muon", 'torchtitan.optimizer must be "adamw", as when the checkpoint was written'),
    ],
)
def test_what_the_checkpoint_has_nothing_for_is_refused(option, rule):
    then = recorded(config())
    with pytest.raises(ConfigError) as error:
        check_changes(then, config(option))
    assert rule in str(error.value)
    left_out = config(option, "checkpoint.exclude_from_loading=[dataloader,optimizer,lr_scheduler]")
    check_changes(then, left_out)
    check_changes(then, config("optimizer.param_groups.0.optimizer_name=Adam"))


def test_checkpoint_of_a_newer_torchtitan_is_refused():
    with pytest.raises(ConfigError, match=rf"torchtitan must be 0\.99, as when .* got 0\.{MINOR}: .*\.load_step"):
        check_changes(recorded(config()) | {"torchtitan_version": 99}, config())


def test_another_dataset_is_refused():
    then = recorded(config()) | {"dataloader.dataset": "c4"}
    with pytest.raises(ConfigError, match=r"dataloader\.dataset must be .c4., as when the checkpoint was written"):
        check_changes(then, config())


def test_other_number_of_shards_is_named(tmp_path):
    given = config(
        "monarch.num_replicas=2",
        "monarch.max_replicas=3",
        "checkpoint.enable=true",
        "training.steps=40",
        f"dump_folder={tmp_path}",
    )
    save(tmp_path / "replica_0" / "checkpoint", 20, ranks=1, replicas=4, options=recorded(given))
    found = resume_point(copy.deepcopy(given))
    assert found.notes == [
        "monarch.max_replicas = 3 is not applied: the data stays divided among 4, as when the run began"
    ]
