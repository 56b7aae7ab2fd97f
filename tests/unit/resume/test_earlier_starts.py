"""A continued run keeps the tokenization, the checkpoints and the model that it began with."""

import copy
import dataclasses
import pickle
import shutil

import pytest
from safetensors.torch import load_file, save_file

from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.retention import retire
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import RankManifest, write_options
from monarch_titan.config.checks import check
from monarch_titan.config.kept_options import keep_options
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.options.sections import OuterOptimizer
from monarch_titan.resume.earlier_starts import keep_first_model
from monarch_titan.titan import installed
from monarch_titan.titan.checks.checkpoint_checks import change_notes, recorded
from tests.support.checkpoints import previous
from tests.support.initial_weights import configured
from tests.support.published import save_model

OUTER = "fault_tolerance.outer_optimizer"


def save(run, step, options=None, ranks=1, written=1):
    (folder := run / "replica_0/checkpoint" / f"step-{step}").mkdir(parents=True)
    names = [write_options(folder, options or {})]
    for rank in range(written):
        fields = {"replicas": 1, "outer_step": step, "state": "", "batches": 0}
        RankManifest(rank=rank, ranks=ranks, **fields).with_files(folder, names).write(folder)
    return folder


def start(run, *options):
    config = load("llama3_debug", f"dump_folder={run}", "checkpoint.enable=true", *options)
    keep_options(config, previous(config))
    return config


def test_momentum_that_is_set_in_python_is_constant_like_one_in_a_file():
    default, assigned = OuterOptimizer(), OuterOptimizer()
    assigned.momentum = 0.9
    assert default.ramp_momentum is pickle.loads(pickle.dumps(default)).ramp_momentum is True
    assert dataclasses.replace(default, lr=0.5).ramp_momentum is True
    for each in (assigned, OuterOptimizer(momentum=0.8), dataclasses.replace(copy.deepcopy(default), momentum=0.8)):
        assert each.ramp_momentum is False
    assigned.momentum = 0
    assert not assigned.nesterov
    default.ramp_momentum = True
    default.momentum = 0.8
    assert default.ramp_momentum is OuterOptimizer(momentum=0.8, ramp_momentum=True).ramp_momentum is True
    both = load("llama3_debug", f"{OUTER}.ramp_momentum=true", f"{OUTER}.momentum=0.8")
    assert both.fault_tolerance.outer_optimizer.ramp_momentum is True


def test_run_of_0_1_0_keeps_its_tokenization_and_a_new_one_has_that_of_transformers(tmp_path):
    new = start(tmp_path / "new")
    assert new.torchtitan.tokenization == "transformers"
    save(tmp_path / "new", 20, recorded(new))
    assert start(tmp_path / "new").torchtitan.tokenization == "transformers"
    save(tmp_path / "old", 20, {"torchtitan": {"module": "llama3"}})
    save(tmp_path / "old", 40, recorded(start(tmp_path / "old")))
    assert start(tmp_path / "old").torchtitan.tokenization == "torchtitan"
    assert start(tmp_path / "old", "torchtitan.tokenization=transformers").torchtitan.tokenization == "transformers"


def left(run, saving, keep=2):
    folder = run / "replica_0/checkpoint"
    for path in retire(folder, saving, keep, lambda _: keep, RunHistory()):
        shutil.rmtree(path)
    return sorted(path.name for path in folder.iterdir())


def test_retention_deletes_and_counts_only_complete_steps_of_its_own(tmp_path):
    first, *_ = (save(tmp_path, step) for step in (10, 20, 30))
    for name in ("step-10-best", "keep-step-10", "step-7.deleted"):
        shutil.copytree(first, first.with_name(name))
    first.with_name("step-5").symlink_to("keep-step-10")
    save(tmp_path, 35, ranks=2)
    save(tmp_path, 100, written=0)
    assert left(tmp_path, 40) == ["keep-step-10", "step-10-best", "step-100", "step-30", "step-35", "step-5"]


@pytest.mark.parametrize("released", [False, True])
def test_run_refuses_another_model_of_the_same_shape_and_accepts_its_own_elsewhere(tmp_path, released):
    one = save_model(tmp_path / "a/checkpoint-500", "llama_tied")
    other, moved = (shutil.copytree(one, tmp_path / name / one.name) for name in "bc")
    weights = load_file(other / "model.safetensors")
    weights["model.layers.1.self_attn.v_proj.weight"] += 1e-3
    save_file(weights, other / "model.safetensors")
    run = tmp_path / "run"
    save(run, 20, recorded(first := configured(one, f"dump_folder={run}")))
    if not released:
        keep_first_model(first, RunFolder(run), ResumePoint())
        shutil.rmtree(one)
    with pytest.raises(ConfigError, match=r"must be the model that the run in .* began with, '.*/a/.*', got '.*/b/"):
        keep_first_model(configured(other, f"dump_folder={run}"), RunFolder(run), previous(first))
    keep_first_model(configured(moved, f"dump_folder={run}"), RunFolder(run), previous(first))


def test_schedule_that_starts_again_gets_a_note():
    config = load(
        "llama3_debug", "training.steps=80", "checkpoint.enable=true", "checkpoint.exclude_from_loading=[lr_scheduler]"
    )
    installed.titan_options(config).schedule_steps = 80
    (note,) = change_notes({}, config, ResumePoint(step=40))
    assert "from step 40 to 120, so training.steps ends it early" in note and note.endswith("total_steps = 40")


@pytest.mark.parametrize("option", ["num_replicas", "max_replicas", "spares", "hosts_per_replica", "procs_per_host"])
def test_size_of_a_run_has_a_limit(option):
    with pytest.raises(ConfigError, match=rf"^monarch\.{option} must be at most \d+, got 100000\."):
        check(load("llama3_debug", "monarch.scheduler=slurm", f"monarch.{option}=100000"))


@pytest.mark.parametrize("bases", [1, 2])
def test_extends_has_a_limit(tmp_path, bases):
    for number in range(2000):
        (tmp_path / f"{number}.toml").write_text(f"extends = {[f'{number + 1}.toml'] * bases}")
    (tmp_path / f"{2000 if bases == 1 else 25}.toml").write_text("")
    with pytest.raises(ConfigError, match="extends must lead to at most 128 files in all"):
        load(tmp_path / "0.toml")
