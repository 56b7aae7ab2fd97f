"""Contracts with Hydra, and with the messages of TorchTitan's configurations."""

import re
from types import SimpleNamespace

import hydra
from hydra.experimental.callback import Callback
from omegaconf import OmegaConf

from monarch_titan import upstream
from tests.support.titan import set_checkpoints


def test_hydra_merges_files_before_any_public_hook_sees_them(tmp_path):
    hooks = [name for name in dir(Callback) if re.search("load|merge|compose", name)]
    assert not hooks, f"Hydra has the hooks {hooks} now: see whether they can replace edit_hydra_files()."
    (tmp_path / "size").mkdir()
    (tmp_path / "size" / "small.yaml").write_text("old: 1\n")
    (tmp_path / "main.yaml").write_text("defaults: [{size: small}, _self_]\nsize: {new: 2, other: 3}\n")

    def renamed(content, name, table):
        return {"size": {"new": content["size"]["old"]}} if (name, table) == ("size/small", "size") else content

    with hydra.initialize_config_dir(str(tmp_path), version_base=None):
        assert hydra.compose("main") == {"size": {"old": 1, "new": 2, "other": 3}}
        upstream.edit_hydra_files(renamed)
        assert hydra.compose("main") == {"size": {"new": 2, "other": 3}}


def test_omegaconf_does_not_tell_whether_a_configuration_is_part_of_another():
    config = OmegaConf.create({"a": 1, "part": {"b": "${a}"}})
    assert upstream.content_of(config) == {"a": 1, "part": {"b": "${a}"}}
    assert upstream.content_of(config.part) == {"b": 1}
    assert not [name for name in dir(OmegaConf) if re.search("parent|root", name)]


def test_torchtitan_warns_about_its_own_default(caplog):
    def warns():
        caplog.clear()
        set_checkpoints(SimpleNamespace())
        return "initial_load_model_only=True has no effect" in caplog.text

    with upstream.quiet_libraries():
        assert not warns()
    assert warns(), "TorchTitan accepts its default now: delete worth_reading() in quiet_libraries()."
