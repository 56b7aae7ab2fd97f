"""``optimizer.lr`` sets the rate of a job's only optimizer, on either version of TorchTitan and from any source."""

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.titan.checks.checkpoint_checks import recorded
from tests.support import ROOT

pytestmark = pytest.mark.slow

LONG = "optimizer.param_groups.0.optimizer_kwargs.lr"
BASE = 'torchtitan = { module = "llama3", config = "llama3_debugmodel" }\n'
GROUP = "{{pattern:'{}',optimizer_name:AdamW,optimizer_kwargs:{{lr:0.25}}}}"
TWO = f"optimizer.param_groups=[{GROUP.format('norm')},{GROUP.format('.*')}]"


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(text, name="run.toml"):
    with open(name, "w", encoding="utf-8") as file:
        file.write(text)
    return name


def arguments(*given):
    return [group["optimizer_kwargs"] for group in recorded(load(*given))["optimizer"]["param_groups"]]


def rates(*given):
    return [each["lr"] for each in arguments(*given)]


def test_short_names_change_only_their_arguments():
    (before,) = arguments(write(BASE))
    (after,) = arguments(write(f"{BASE}optimizer.lr = 0.5\n"), "optimizer.betas=[0.5,0.75]", "optimizer.weight_decay=0")
    assert after == before | {"lr": 0.5, "betas": [0.5, 0.75], "weight_decay": 0}


def test_later_source_wins_under_either_name():
    assert rates(write(f"{BASE}optimizer.lr = 0.5\n"), f"{LONG}=0.25") == [0.25]
    assert rates(write(f"{BASE}{LONG} = 0.5\n"), "optimizer.lr=0.25") == [0.25]
    assert rates(write(f"{BASE}optimizer.lr = 0.5\n"), TWO) == [0.25, 0.25]
    with pytest.raises(ConfigError, match=r"run.toml:2: optimizer.lr and .* set the same option"):
        load(write(f"{BASE}optimizer.lr = 0.5\n{LONG} = 0.25\n"))


def test_own_recipe_with_the_long_name_wins_over_the_recipe_that_it_extends(capsys):
    long = 'optimizer: {param_groups: {"0": {optimizer_kwargs: {lr: 0.5}}}}\n'
    write("defaults: [llama3_debug, _self_]\noptimizer: {lr: 0.25}\n", "short.yaml")
    assert rates(write(f"defaults: [short, _self_]\n{long}", "long.yaml")) == [0.5]
    assert main(["recipes", "copy", "long.yaml", "copy.toml"]) == 0
    assert rates("copy.toml") == [0.5]


OWN_RATE = """
from dataclasses import dataclass
from monarch_titan.titan import installed


def job():
    config = installed.base_configs().debug_config("llama3")

    class Own(type(config.optimizer)._owner):
        @dataclass(kw_only=True, slots=True)
        class Config(type(config.optimizer)):
            lr: float = 1.0

    config.optimizer = Own.Config(param_groups=config.optimizer.param_groups)
    return config
"""


@pytest.mark.until(3, "later releases have no section of that name")
def test_users_own_field_of_that_name_is_another_option(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    write(OWN_RATE, "own_rate.py")
    config = load(write('torchtitan = { module = "own_rate", config = "job" }\noptimizer.lr = 0.5'), f"{LONG}=0.25")
    assert (config.optimizer.lr, config.optimizer.param_groups[0].optimizer_kwargs["lr"]) == (0.5, 0.25)


def test_wrong_rate_is_named_as_the_user_has_named_it(capsys):
    assert main(["validate", str(ROOT / "configs/local.toml"), "optimizer.lr=-1"]) == 2
    assert "command line: optimizer.lr must be valid for AdamW" in capsys.readouterr().err
