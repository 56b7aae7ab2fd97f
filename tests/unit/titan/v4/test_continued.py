"""A released run of TorchTitan 0.3 continues on 0.4, and changed options are applied, noted or refused."""

from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file
from torchtitan.components.optim import EMA

from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import read_options, write_options
from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.config.writer import load_for_export
from monarch_titan.control.events import Resumed, Step
from monarch_titan.errors import ConfigError
from monarch_titan.titan import moved_names
from monarch_titan.titan.checks.checkpoint_checks import (
    change_notes,
    check_changes,
    keep_config_of_older_release,
    recorded,
)
from monarch_titan.titan.checks.weight_checks import check_resumed
from monarch_titan.titan.configuration.rope import scaling_of
from monarch_titan.titan.saving.checkpoint_reader import VERSION
from monarch_titan.titan.v4.from_v3.migration import MigratingReader, changes_of
from tests.support import RELEASED_RUNS
from tests.support.runs.harness import TrainingRun
from tests.support.runs.released import unpack

pytestmark = pytest.mark.slow

SAVED = "replica_0/checkpoint/step-8"


@pytest.fixture
def released(tmp_path):
    """Two replicas after eight steps, with FP8 between them."""
    return (unpack(RELEASED_RUNS[3] / "released_run_2.tar.xz", tmp_path) / "released").rename(tmp_path / "run")


def tensors(reader):
    entries = reader.read_metadata().state_dict_metadata
    state = {name: torch.empty(entry.size) for name, entry in entries.items() if hasattr(entry, "size")}
    dcp.load(state, storage_reader=reader)
    return state


def test_released_run_continues_keeps_its_files_and_is_exported(released, warm_process, tmp_path):
    before = {file: file.read_bytes() for file in released.glob("replica_*/checkpoint/*/*")}
    before[released / "config-0.3.toml"] = (released / "config.toml").read_bytes()
    options = ("training.steps=20", "checkpoint.keep_latest_k=2", "checkpoint.last_save_in_hf=true")
    with TrainingRun(tmp_path, *options, config=released / "config.toml") as run:
        assert run.finish() == 0, run.terminal()
    assert [event.step for event in run.events(Resumed)] == [8]
    assert run.events(Resumed)[0].notes[0].startswith("the checkpoint is migrated from TorchTitan 0.3")
    assert [event.step for event in run.events(Step) if event.replica == 0] == list(range(1, 21))
    assert run.committed() == {0: [1, 2, 3, 4, 5], 1: [1, 2, 3, 4, 5]}
    assert {file: file.read_bytes() for file in before} == before
    assert {step.name for step in released.glob("replica_0/checkpoint/*")} == {"step-8", "step-16", "step-20"}
    last = released / "replica_0/checkpoint/step-20"
    assert read_options(last)[VERSION] == moved_names.release().minor
    old, new = (tensors(dcp.FileSystemReader(step)) for step in (released / SAVED, last))
    assert new["optimizer.state.layers.0.feed_forward.w13.weight.step"] >= 20

    assert main(["export", str(released), "--step", "8"]) == 0
    up = {8: old["layers.0.feed_forward.w3.weight"], 20: new["layers.0.feed_forward.w13.weight"][1]}
    for step, weight in up.items():
        exported = load_file(released / f"replica_0/model/step-{step}/model-00001-of-00001.safetensors")
        assert torch.equal(exported["model.layers.0.mlp.up_proj.weight"], weight)


@pytest.mark.parametrize("kind", ["globals", "momentum", "residual"])
def test_outer_state_is_fused_like_its_parameters(released, kind):
    model = load(released / "config.toml").model.build()
    old, new = (
        tensors(dcp.FileSystemReader(released / SAVED)),
        tensors(MigratingReader(released / SAVED, changes_of([model]))),
    )
    assert {f"replica.sync.{kind}.{name}" for name in model.state_dict()} == {name for name in new if kind in name}
    key = f"replica.sync.{kind}.layers.0.{{}}.weight".format
    gate, up = (old[key(f"feed_forward.{name}")] for name in ("w1", "w3"))
    assert not torch.equal(gate, up) and torch.equal(new[key("feed_forward.w13")], torch.stack([gate, up]))
    heads = [old[key(f"attention.qkv_linear.w{part}")][row : row + 4] for row in (0, 4) for part in "qkv"]
    assert torch.equal(new[key("attention.qkv_linear.wqkv")], torch.cat(heads))


def test_other_model_is_refused_before_the_start(released):
    with pytest.raises(ConfigError, match=r"w13.weight is \[2, 16, 8\] and not \[2, 24, 8\]"):
        check_resumed(load(released / "config.toml", "torchtitan.config=wider"), released / SAVED)


def named(folder, module, function, *options):
    (folder / "run.toml").write_text(f'[torchtitan]\nmodule = "{module}"\nconfig = "{function}"\n')
    return load(folder / "run.toml", "checkpoint.enable=true", *options)


def of_0_3(config):
    return {name: value for name, value in recorded(config).items() if name != VERSION}


@pytest.mark.parametrize(("workers", "shuffle"), [(2, "false"), (0, "true")])
def test_position_in_a_stream_of_0_3_in_another_order_is_refused_until_it_is_excluded(tmp_path, workers, shuffle):
    usual = named(tmp_path, "llama3", "llama3_8b")
    check_changes(of_0_3(usual), usual)
    job = (tmp_path, "llama3", "llama3_8b", f"dataloader.shuffle={shuffle}")
    config = named(*job)
    check_changes(recorded(config), config)
    previous = of_0_3(config) | {"dataloader.num_workers": workers}
    with pytest.raises(ConfigError, match=r"checkpoint\.exclude_from_loading must contain 'dataloader'"):
        check_changes(previous, config)
    check_changes(previous, named(*job, "checkpointer.exclude_from_loading=['dataloader']"))


@pytest.mark.parametrize("module", ["deepseek_v3", "torchtitan_recipes.tests.models.deepseek_v3"])
def test_model_with_the_constants_of_0_4_gets_a_note(tmp_path, module):
    config, point = named(tmp_path, module, "deepseek_v3_debugmodel"), ResumePoint(step=5)
    assert ("auxiliary loss" in change_notes(of_0_3(config), config, point)[-1]) == ("." in module)
    assert change_notes(recorded(config), config, point) == []


def test_flavor_has_the_rope_and_the_initial_weights_of_0_3(tmp_path):
    (tmp_path / "run.toml").write_text('[torchtitan]\nmodule = "llama3"\nflavor = "1B"\n')
    layer = load(tmp_path / "run.toml").model.layers[7]
    assert scaling_of(layer.attention.rope)[1].scaling_factor == 8
    layer.feed_forward.w13.param_init["weight"](weight := torch.empty(2, 100, 100))
    assert weight.std((1, 2)).tolist() == pytest.approx([0.02, 0.005], rel=0.1)


def test_changes_are_noted_and_refused_in_the_manuals_names():
    then = recorded(load("llama3_debug", "training.steps=20"))
    config = load("llama3_debug", "training.steps=200", "checkpoint.enable=true")
    [note] = change_notes(then, config, ResumePoint(step=20))
    assert "learning rate jumps" in note and note.endswith(" lr_scheduler.total_steps")
    with pytest.raises(ConfigError, match=r'dataset must be "c4", .* set checkpoint\.exclude_from_loading'):
        check_changes(then | {"dataloader.dataset": "c4"}, config)
    then["optimizer"]["param_groups"][0]["optimizer_name"] = "DistMuon"
    with pytest.raises(
        ConfigError, match=r"param_groups.0.optimizer_name must be .DistMuon.*\['optimizer', 'lr_scheduler'\]"
    ):
        check_changes(then, config)
    config.optim.ema = EMA.Config(decays=[0.99])
    with pytest.raises(ConfigError, match="add 'ema' to"):
        check_changes(then, config)


def test_export_of_a_later_releases_step_names_that_release(tmp_path: Path) -> None:
    job = unpack(RELEASED_RUNS[4] / "released_0.6.0_jobs.tar.xz", tmp_path) / "chats"
    step = job / "run/replica_0/checkpoint/step-8"
    write_options(step, read_options(step) | {VERSION: 99})
    (file := step / "config.toml").write_text(f"option_of_a_later_release = 1\n{file.read_text()}")
    with pytest.raises(ConfigError, match=r"torchtitan must be 0\.99 to export"):
        load_for_export(file, step)


def test_other_file_with_the_name_of_the_backup_is_kept(released):
    (released / "config-0.3.toml").write_text("mine = true")
    (note,) = keep_config_of_older_release(RunFolder(released))
    assert "is now config-0.3.original.toml" in note
    assert (released / "config-0.3.original.toml").read_text() == "mine = true"
    assert keep_config_of_older_release(RunFolder(released)) == []
