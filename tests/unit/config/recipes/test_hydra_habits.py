"""Recipes take groups, arguments and references as a Hydra program does. Hydra's own ``compose`` is the judge."""

import itertools
import os
from pathlib import Path

import hydra
import pytest
from omegaconf import OmegaConf

from monarch_titan.config.loader import find
from monarch_titan.config.recipes import composition
from monarch_titan.errors import ConfigError
from tests.support import ROOT

SWEEP = """defaults:
  - llama3_debug
  - _self_
dump_folder: outputs/${optimizer.lr}_${fault_tolerance.sync_steps}_${monarch.num_replicas}
optimizer:
  lr: 0.001
training:
  steps: ${lr_scheduler.total_steps}
lr_scheduler:
  total_steps: 100
monarch:
  callbacks: ['a.${monarch.scheduler}']
"""
LONG = "optimizer.param_groups.0.optimizer_kwargs.lr"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder with the published recipes and a user's, as Hydra would be given it."""
    monkeypatch.delenv(composition.VARIABLE, raising=False)
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "conf"
    folder.mkdir()
    for path in (ROOT / "recipes").iterdir():
        (folder / path.name).symlink_to(path)
    (folder / "sweep.yaml").write_text(SWEEP)
    return folder


def composed_by_hydra(folder, name, arguments):
    with hydra.initialize_config_dir(str(folder), version_base="1.3"):
        return hydra.compose(name, list(arguments))


def found(text, *arguments):
    with open("mine.yaml", "w", encoding="utf-8") as file:
        file.write(text)
    return find("mine.yaml", arguments).plain()


GROUPS = ["replicas=2x2 cluster=kubernetes", "+float8_comm=sharded data=c4"]
ARGUMENTS = [
    "fault_tolerance.sync_steps=5 ++optimizer.lr=3e-4",
    "+debug.seed=7 ++lr_scheduler.total_steps=40 ++training.steps=${lr_scheduler.total_steps}",
    "dump_folder=runs/${monarch.procs_per_host}x${fault_tolerance.sync_steps} ++monarch.num_replicas=5",
    "++compile.components=[loss] ++monarch.target_gpu=null +metrics.save_tb_folder=${oc.env:NOT_SET,board}",
    "fault_tolerance.sync_steps=9 +monarch.slurm={partition:gpu} fault_tolerance.sync_steps=${monarch.num_replicas}",
]


@pytest.mark.ci(case="qwen3")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["sweep", "llama3_70b_diloco", "qwen3_debug"])
def test_thirty_combinations_have_the_values_that_hydra_gives(folder, name):
    for groups, values in itertools.product(GROUPS, ARGUMENTS):
        arguments = f"{groups} {values}".split()
        expected = OmegaConf.to_container(composed_by_hydra(folder, name, arguments), resolve=True)
        assert find(folder / f"{name}.yaml", arguments).plain() == expected, arguments


def test_each_value_of_a_sweep_has_its_own_folder(folder):
    arguments = ([], ["optimizer.lr=0.5"], [f"{LONG}=0.25"], ["optim.optimizer.optimizers.0.lr=2", "replicas=2x1"])
    folders = [find("conf/sweep.yaml", each).plain()["dump_folder"] for each in arguments]
    assert folders == ["outputs/0.001_20_3", "outputs/0.5_20_3", "outputs/0.25_20_3", "outputs/2_20_2"]


def test_group_that_a_recipe_lacks_is_added_with_or_without_a_plus(folder):
    plain, plus = (find("llama3_8b_diloco", [each]).plain() for each in ("float8_comm=on", "+float8_comm=on"))
    assert plain == plus
    assert plain["float8_comm"]["all_gather"] is plain["float8_comm"]["between_replicas"] is True


def test_dict_config_is_resolved_after_the_arguments_and_stays_unchanged(folder):
    config = composed_by_hydra(folder, "sweep", ["replicas=2x2"])
    before = OmegaConf.to_yaml(config)
    expected = find("conf/sweep.yaml", ["replicas=2x2", "optimizer.lr=0.5"]).plain()
    assert find(config, ["optimizer.lr=0.5"]).plain() == expected
    assert OmegaConf.to_yaml(config) == before


def test_file_that_extends_the_recipe_of_its_own_name_is_one_line(folder):
    Path("llama3_debug.yaml").write_text("defaults: [llama3_debug, _self_]\n", encoding="utf-8")
    with pytest.raises(ConfigError, match="includes itself"):
        find("llama3_debug.yaml")


@pytest.mark.usefixtures("folder")
class TestReferences:
    def test_argument_gives_a_missing_value(self):
        assert found("a: ???\nb: ${a}\n", "a=1") == {"a": 1, "b": 1}

    def test_argument_changes_one_key_of_a_table_that_a_reference_stands_for(self):
        assert found("a: {x: 1, y: 2}\nb: ${a}\n", "b.x=3") == {"a": {"x": 1, "y": 2}, "b": {"x": 3, "y": 2}}

    def test_option_may_be_referred_to_by_another_of_its_names(self):
        text = f"optimizer: {{lr: 1}}\nmonarch: {{target_gpu: x}}\na: ${{{LONG}}}-${{monarch.target_gpu}}\n"
        assert found(text, "optimizer.lr=2")["a"] == "2-x"
        assert found("training: {seq_len: 8}\na: ${training.seq_len}\n", "training.max_context_length=4")["a"] == 4

    def test_shell_code_in_an_argument_is_left_to_the_shell(self):
        code = "echo ${HOME:-/} ${oc.env:NOT_SET}"
        tree = found("a: 1\nb: ${a}\n", f"monarch.slurm.setup=['{code}']")
        assert tree == {"a": 1, "b": 1, "monarch": {"slurm": {"setup": [code]}}}

    def test_variable_of_an_argument_reaches_a_reference(self, monkeypatch):
        monkeypatch.setitem(os.environ, "RATE", "0.5")
        assert found("a: 1\nb: lr${a}\n", "a=${oc.env:RATE}") == {"a": 0.5, "b": "lr0.5"}

    def test_key_with_a_dot(self):
        assert found("a: 1\nb.c: ${a}\n") == {"a": 1, "b": {"c": 1}}

    @pytest.mark.parametrize(
        ("arguments", "message"),
        [
            (["a=${c}"], "command line: a cannot be resolved: Interpolation key 'c' not found."),
            (["a=${b}"], "cannot be resolved: Recursive interpolation detected."),
        ],
    )
    def test_wrong_reference_is_one_line(self, arguments, message):
        with pytest.raises(ConfigError) as error:
            found("a: 1\nb: ${a}\n", *arguments)
        assert str(error.value).endswith(message)
