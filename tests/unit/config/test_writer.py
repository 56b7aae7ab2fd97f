"""``config.toml`` trains the same run again."""

import re

import pytest
import tomli
from torchtitan.components.loss import MSELoss

from monarch_titan.config.loader import load
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from tests.support.titan import by_release, debug_config, option, set_option

FREE_GROUPS = pytest.mark.until(3, "later releases have a class for each optimizer, with its own fields")

BASE = '[torchtitan]\nmodule = "{}"\nconfig = "{}"\n'


@pytest.fixture
def resolve(tmp_path):
    """Loads a base configuration with overrides."""

    def resolve(module, config, *overrides):
        path = tmp_path / "run.toml"
        path.write_text(BASE.format(module, config))
        return load(path, *overrides)

    return resolve


def reload(tmp_path, text):
    path = tmp_path / "config.toml"
    path.write_text(text)
    return load(path)


def comparable(config):
    """All of a configuration, but for the addresses of functions that each call of the base makes anew."""
    return re.sub(r" at 0x[0-9a-f]+", "", repr(config.to_dict()))


@pytest.mark.parametrize(
    ("module", "config", "overrides"),
    [
        ("monarch_titan", "llama3_debug_diloco", []),
        ("monarch_titan", "deepseek_v3_debug_diloco", ["dataloader.dataset_path=/x", "monarch.min_replicas=2"]),
        ("llama3", "llama3_debugmodel", ["lr_scheduler.decay_ratio=null", "debug.seed=null"]),
        ("llama3", "llama3_debugmodel", ["activation_checkpoint=null", "training.max_norm=inf"]),
        ("llama3", "llama3_debugmodel", ["override.imports=[a.b,[c.d,{x:{y:null}}]]", "dump_folder='quotes \" and é'"]),
        ("llama3", "llama3_debugmodel", ["parallelism.module_fqns_per_model_part=[[a,b],[]]", "compile.components=[]"]),
        pytest.param(
            "llama3",
            "llama3_debugmodel",
            ["optimizer.param_groups=[{pattern: a, optimizer_name: Adam}]"],
            marks=FREE_GROUPS,
        ),
        pytest.param(
            "llama3", "llama3_debugmodel", ["optimizer.param_groups=[]", "optimizer.param_groups=[]"], marks=FREE_GROUPS
        ),
        pytest.param(
            "llama3",
            "llama3_debugmodel",
            ["optimizer.optimizer_factory_kwargs_by_name={AdamW: {a: {b: 1e-30}}}"],
            marks=FREE_GROUPS,
        ),
        ("gpt_oss", "gpt_oss_debugmodel", ["optimizer.param_groups.0.optimizer_kwargs.lr=1e-9"]),
        ("qwen3", "qwen3_debugmodel", []),
    ],
)
def test_round_trip(tmp_path, resolve, module, config, overrides):
    before = resolve(module, config, *overrides)
    assert comparable(reload(tmp_path, to_toml(before))) == comparable(before)


def test_round_trip_of_what_was_changed_in_python(tmp_path, resolve):
    before = resolve("llama3", "llama3_debugmodel")
    before.training.steps = 7
    set_option(before, "lr_scheduler.decay_ratio", None)
    before.monarch.recovery.respawns = 2
    assert comparable(reload(tmp_path, to_toml(before))) == comparable(before)


def test_configuration_without_a_base_is_shown_but_cannot_be_loaded(tmp_path, resolve):
    config = resolve("llama3", "llama3_debugmodel", "training.steps=7")
    config.torchtitan.module = config.torchtitan.config = ""
    text = to_toml(config)
    assert text.startswith("# Made in Python: to train this file, name the configuration function")
    assert tomli.loads(text)["training"]["steps"] == 7
    with pytest.raises(ConfigError, match="add a base configuration"):
        reload(tmp_path, text)


def test_what_was_exchanged_in_python_is_named(resolve):
    config = resolve("llama3", "llama3_debugmodel")
    assert "exchanged" not in to_toml(config)
    name = by_release("model_spec", "model")
    setattr(config, name, getattr(debug_config("qwen3"), name))
    config.loss = MSELoss.Config()
    assert re.findall(r"# (\w+) was replaced in Python", to_toml(config)) == [name, "loss"]


def test_policy_of_activation_checkpointing_is_said(tmp_path, resolve):
    config = resolve("llama3", "llama3_debugmodel")
    full = resolve(
        "llama3",
        "llama3_debugmodel",
        "activation_checkpoint.mode=full",
        "activation_checkpoint.preserve_rng_state=false",
    )
    set_option(config, "activation_checkpoint", option(full, "activation_checkpoint"))
    text = to_toml(config)
    assert option(tomli.loads(text), "activation_checkpoint.mode") == "full"
    assert comparable(reload(tmp_path, text)) == comparable(config)
