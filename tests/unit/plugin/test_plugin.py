"""TorchTitan's entry point, Monarch's jobs and other packages' schedulers, as far as they go without a run."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import monarch_titan as mt
from monarch_titan import config_registry
from monarch_titan.cli.main import main
from monarch_titan.config.writer import to_toml
from tests.support import ROOT
from tests.support.titan import MINOR, by_release


@pytest.mark.until(3, "later releases have no parser of flags")
@pytest.mark.parametrize("recipe", ["llama3_debug", "deepseek_v3_671b_float8_1024"])
def test_recipe_passes_through_the_parser_of_torchtitan_unchanged(monkeypatch, recipe):
    from torchtitan.config import ConfigManager

    monkeypatch.setattr(sys, "argv", ["train.py", "--module=monarch_titan", "--config", recipe, "--training.steps=7"])
    assert to_toml(ConfigManager().parse_args()) == to_toml(mt.load(recipe, "training.steps=7"))


@pytest.mark.until(3, "later releases have no parser of flags")
def test_other_defaults_follow_the_flags_of_torchtitan(monkeypatch, tmp_path):
    from torchtitan.config import ConfigManager

    (file := tmp_path / "a.toml").write_text('[torchtitan]\nmodule = "llama3"\nflavor = "debugmodel"\n[monarch]\n')
    flags = ["--monarch.scheduler", "slurm", "--monarch.recovery.max-failures=1"]
    monkeypatch.setattr(sys, "argv", ["train.py", "--module=monarch_titan", "--config", str(file), *flags])
    config = ConfigManager().parse_args()
    assert config.checkpoint.enable and config.monarch.recovery.respawns == 1


@pytest.mark.parametrize("module", [mt, config_registry])
@pytest.mark.parametrize(("name", "said"), [("absent.toml", "cannot read this file"), ("llama3_debgu", "llama3_debug")])
def test_wrong_name_after_config_is_one_line(monkeypatch, capsys, module, name, said):
    monkeypatch.setattr(sys, "argv", ["train.py", "--module", "monarch_titan", "--config", name])
    with pytest.raises(SystemExit, match="2"):
        getattr(module, name)()
    assert said in capsys.readouterr().err and not hasattr(module, "llama3_other")


def test_train_takes_a_path_and_refuses_a_function(tmp_path):
    (file := tmp_path / "a.toml").write_text(f'extends = "{ROOT}/configs/local.toml"\nmonarch.min_replicas = 9')
    with pytest.raises(mt.ConfigError, match="min_replicas must be between"):
        mt.train(file, quiet=True)
    with pytest.raises(mt.ConfigError, match="path of a TOML file or a recipe's name, got function"):
        mt.train(config_registry.llama3_debug_diloco)


@pytest.mark.parametrize(
    "code",
    [
        by_release("import torchtitan.training_engine", "import torchtitan.hf_datasets.text_datasets"),
        by_release("from torchtitan.config import ConfigLoader", "from torchtitan.config import ConfigManager"),
        "def mine():\n from tests.support.titan import debug_config\n debug_config()."
        + by_release("optim", "optimizer"),
    ],
)
def test_code_for_the_other_torchtitan_is_named(tmp_path, monkeypatch, code):
    (tmp_path / f"{tmp_path.name}.py").write_text(code)
    (file := tmp_path / "a.toml").write_text(f'torchtitan = {{module = "{tmp_path.name}", config = "mine"}}')
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(
        mt.ConfigError, match=rf"TorchTitan 0\.{MINOR}\S* is installed, and this code may be written for an"
    ):
        mt.load(file)


@pytest.mark.parametrize("factory", ["''", "make", "absent_module.make"])
def test_factory_must_be_importable(capsys, factory):
    assert (
        main(["train", "llama3_debug", "monarch.scheduler=monarch", f"monarch.job.factory={factory}", "--dry-run"]) == 2
    )
    assert "monarch.job.factory must be the import path of a function" in capsys.readouterr().err


PLUGIN = """
class Pbs:
    def __init__(self, monarch, folder):
        self.folder = folder

    def dry_run(self, name, hosts, command):
        return f"qsub {name} {hosts} {self.folder.name}"
"""


@pytest.mark.slow
@pytest.mark.not_in_ci
def test_another_package_adds_a_scheduler(tmp_path):
    (tmp_path / "pbs.py").write_text(PLUGIN)
    (info := tmp_path / "pbs-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: pbs\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[monarch_titan.schedulers]\npbs = pbs:Pbs\n")
    command = [sys.executable, "-m", "monarch_titan", "train", "llama3_debug", "monarch.scheduler=pbs", "--dry-run"]
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{tmp_path}"}
    out = subprocess.check_output([*command, "dump_folder=mine"], cwd=tmp_path, env=environment, text=True, timeout=180)
    assert "qsub replica1 1 mine" in out


SETUP = 'export PATH="${HOME}/bin:$PATH" TOKEN=${oc.env:MT_TOKEN}\nEOF'


def test_setup_is_plain_shell_and_its_secret_stays_a_reference(tmp_path, monkeypatch, capsys):
    (file := tmp_path / "a.toml").write_text(
        f"extends = '{ROOT}/configs/local.toml'\n[monarch]\nscheduler = 'slurm'\nslurm.setup = '''{SETUP}'''"
    )
    (stored := tmp_path / "config.toml").write_text(to_toml(mt.load(file)))
    assert mt.load(stored).monarch.slurm.setup == SETUP
    assert main(["train", str(file), "--dry-run"]) == 2
    assert "monarch.slurm.setup: ${oc.env:MT_TOKEN}: this environment variable is not set." in capsys.readouterr().err
    monkeypatch.setenv("MT_TOKEN", "hf_secret")
    assert main(["train", str(file), "--dry-run"]) == 0
    assert """<<'EOF_'\n#!/bin/bash\nexport PATH="${HOME}/bin:$PATH" TOKEN=${MT_TOKEN}\n""" in capsys.readouterr().out
    assert "hf_secret" not in to_toml(mt.load(file))


@pytest.mark.parametrize("value", ["gpu,preempt", "[a100|h100]", "'quoted' ", "1.10"])
def test_option_for_text_takes_a_variable_as_it_is(monkeypatch, value):
    monkeypatch.setenv("MT_VALUE", value)
    assert mt.load("llama3_debug", "monarch.slurm.constraint=${oc.env:MT_VALUE}").monarch.slurm.constraint == value
