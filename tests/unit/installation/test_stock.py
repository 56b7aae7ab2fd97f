"""What counts as stock code, and what is said about a TorchTitan that is not."""

import base64
import functools
import hashlib
import importlib.metadata
import importlib.util
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torchtitan.trainer

from monarch_titan import MonarchTrainer
from monarch_titan.installation import stock, versions
from monarch_titan.installation.stock import is_stock, is_stock_module, releases, users_methods
from monarch_titan.titan import bases
from monarch_titan.titan.text_loader import LocalTextDataLoader
from monarch_titan.titan.user_code.patches import ModulePatch, find_patches
from tests.support import ROOT
from tests.tools.titan_release.stock import installed_release

Trainer = torchtitan.trainer.Trainer


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """Imports a text as the module of any name."""

    def load(name, text):
        (file := tmp_path / f"{len(list(tmp_path.iterdir()))}.py").write_text(text)
        spec = importlib.util.spec_from_file_location(name, file)
        monkeypatch.setitem(sys.modules, name, module := importlib.util.module_from_spec(spec))
        spec.loader.exec_module(module)
        return module

    return load


def test_record_has_the_installed_release():
    assert releases()[importlib.metadata.version("torchtitan")] == installed_release(), (
        "run python -m tests.tools.titan_release --record"
    )
    assert versions.torchtitan_clone() is versions.torchtitan_fork() is None


def test_classes_of_a_stock_job_are_stock(monkeypatch):
    from torchtitan.models.common.linear import Linear

    monkeypatch.setattr(torch.nn.Module, "added_by_a_library", own, raising=False)
    classes = [MonarchTrainer, LocalTextDataLoader, bases.Checkpointer, torch.optim.AdamW, Linear]
    assert [users_methods(each) for each in classes] == [{}] * len(classes)
    assert all(map(is_stock, classes))


@pytest.mark.parametrize(
    "name",
    ["mine", "torchtitan.experiments.mine", "torchtitan.models.mine", "torchtitan_recipes.mine", "profile", "__main__"],
)
def test_name_of_a_users_module_makes_no_difference(imported, monkeypatch, name):
    module = imported(name, "class Own:\n    def train(self): pass\ndef close(self): pass")
    assert users_methods(type("Combined", (module.Own, Trainer), {"__module__": "abc"})) == {"train": "Own.train"}
    monkeypatch.setattr(Trainer, "close", module.close)
    assert not is_stock(MonarchTrainer)
    assert find_patches(["torchtitan.trainer"]) == {ModulePatch("torchtitan.trainer", "Trainer.close", name)}


def test_file_of_torchtitan_is_stock_wherever_it_lies_until_it_is_edited(imported):
    name = "torchtitan.config.configurable"
    text = Path(sys.modules[name].__file__).read_text(encoding="utf-8")
    imported(name, text)
    assert is_stock_module(name)
    imported(name, f"{text}\nEDITED = True\n")
    assert not is_stock_module(name)


@pytest.mark.parametrize(
    ("version", "origin", "is_release"),
    [("0.4.1", {}, True), ("0.4.0", {}, False), ("0.4.1+ours", {}, False), ("0.4.1", {"vcs_info": {}}, False)],
)
@pytest.mark.parametrize("name", ["torchtitan.config.configurable", "torchtitan.models.added"])
def test_patch_release_is_stock_until_it_is_edited(imported, tmp_path, monkeypatch, name, version, origin, is_release):
    files = [Path(imported(name, text).__file__) for text in ("FIXED = 1", "FIXED = 1")]
    digest = base64.urlsafe_b64encode(hashlib.sha256(files[0].read_bytes()).digest()).rstrip(b"=").decode()
    (folder := tmp_path / f"torchtitan-{version}.dist-info").mkdir()
    (folder / "METADATA").write_text(f"Name: torchtitan\nVersion: {version}\n")
    (folder / "RECORD").write_text("".join(f"{each.name},sha256={digest},9\n" for each in files))
    (folder / "direct_url.json").write_text(json.dumps(origin))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(stock, "_patch_release", stock._patch_release.__wrapped__)
    assert is_stock_module(name) == is_release
    files[0].write_text("FIXED = 2")
    monkeypatch.setattr(sys.modules[name], "__file__", str(files[0]))
    assert not is_stock_module(name)


class Callable:
    def __call__(self):
        pass


def own(self):
    pass


@pytest.mark.parametrize(
    "patch",
    [
        own,
        torch.no_grad()(own),
        functools.wraps(Trainer.close)(lambda self: None),
        functools.partialmethod(own),
        Callable(),
    ],
)
def test_patch_is_a_users_method_in_any_form(monkeypatch, patch):
    monkeypatch.setattr(Trainer, "close", patch)
    assert users_methods(MonarchTrainer) == {"close": "Trainer.close"}


@pytest.mark.ci(case="older commit")
@pytest.mark.slow
@pytest.mark.parametrize("removed", ["", "trainer.py"], ids=["fork of the release", "of an older commit"])
def test_clone_is_named_by_its_path(tmp_path, removed):
    clone = shutil.copytree(versions.torchtitan_folder(), tmp_path / "torchtitan")
    with (clone / "trainer.py").open("a", encoding="utf-8") as file:
        print("EDITED = True", file=file)
    if removed:
        (clone / removed).unlink()
    command = [sys.executable, "-m", "monarch_titan", "validate", str(ROOT / "configs" / "local.toml")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    if removed:
        (line,) = done.stderr.splitlines()
        assert f"the TorchTitan in {clone} must be release 0.3.0 or 0.4.0 or 0.5.0, or a fork of one" in line
    else:
        assert f"runs on TorchTitan from {clone}" in done.stdout
    assert done.returncode == (2 if removed else 0)
