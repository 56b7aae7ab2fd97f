"""Packages of versions that were not tried, and the line that repairs an installation."""

from __future__ import annotations

import importlib.metadata
import shutil
from email.message import Message

import pytest

from monarch_titan import version
from monarch_titan.cli.main import main
from monarch_titan.config import loader
from monarch_titan.errors import ConfigError
from monarch_titan.installation import stock, titan_releases, versions
from monarch_titan.installation.titan_releases import RELEASES
from monarch_titan.titan import moved_names

REQUIRED = [
    "torch<2.17,>=2.13",
    "tokenizers<1,>=0.20",
    "xxhash",
    'triton>=3.4; extra == "cpu"',
    'sky>=1; extra == "sky"',
    'pytest>=8; extra == "test"',
    'monarch-titan[cpu]; extra == "test"',
]
INSTALLED = {"torch": "2.14.1+rocm7.2", "tokenizers": "0.23.3", "xxhash": "4.1.0", "triton": "3.9.0", "pytest": "9.0"}


@pytest.fixture
def installed(monkeypatch):
    """The versions of an installation, which a test may change."""
    found, metadata = dict(INSTALLED), Message()
    for requirement in REQUIRED:
        metadata["Requires-Dist"] = requirement
    for extra in ("cpu", "sky", "test"):
        metadata["Provides-Extra"] = extra

    def version(name):
        if name not in found:
            raise importlib.metadata.PackageNotFoundError(name)
        return found[name]

    monkeypatch.setattr(importlib.metadata, "metadata", lambda _: metadata)
    monkeypatch.setattr(importlib.metadata, "version", version)
    return found


def test_packages_are_dependencies_and_the_extras_that_are_installed(installed):
    shown = {package.name: (package.version, package.range) for package in versions.packages()}
    assert shown == {
        "torch": ("2.14.1+rocm7.2", ">=2.13,<2.17"),
        "tokenizers": ("0.23.3", ">=0.20,<1"),
        "xxhash": ("4.1.0", ""),
        "triton": ("3.9.0", ">=3.4"),
    }
    assert versions.untried() == []


def fails_to_import(*_):
    raise AttributeError("'tokenizers.Tokenizer' object has no attribute 'token_to_id'")


@pytest.mark.parametrize("verb", ["train", "validate", "plan"])
def test_a_failed_import_ends_in_the_command_that_repairs_it(installed, monkeypatch, capsys, verb):
    installed["tokenizers"] = "1.0.0"
    del installed["xxhash"]
    monkeypatch.setattr(loader, "find", fails_to_import)
    assert main([verb, "llama3_debug"]) == 2
    repair = (
        "tokenizers 1.0.0 is untested (tested: >=0.20,<1), xxhash is not installed. "
        "To install a tested version: pip install 'tokenizers>=0.20,<1' xxhash"
    )
    assert capsys.readouterr().err.splitlines() == [
        f"monarch-titan: {repair}",
        "monarch-titan: error: AttributeError: 'tokenizers.Tokenizer' object has no attribute 'token_to_id'. " + repair,
    ]


def test_with_tried_versions_an_error_keeps_its_traceback(installed, monkeypatch):
    monkeypatch.setattr(loader, "find", fails_to_import)
    with pytest.raises(AttributeError):
        main(["train", "llama3_debug"])


def test_a_clone_on_the_path_has_no_ranges(monkeypatch):
    monkeypatch.setattr(versions, "NAME", "no-such-distribution")
    assert versions.packages() == []


@pytest.mark.parametrize(
    ("titan", "torch", "chosen", "is_tested"),
    [
        ("0.3.0", "2.12.0+rocm7.2", 3, True),
        ("0.3.0", "2.16.0", 3, True),
        ("0.4.0", "2.15.0a0+git1", 4, True),
        ("0.4.1", "2.16.0", 4, False),
        ("0.5.0+cu130", "2.16.0", 5, True),
        ("0.5.2", "2.17.0", 5, False),
    ],
)
def test_port_follows_the_installed_torchtitan(installed, monkeypatch, titan, torch, chosen, is_tested):
    monkeypatch.setattr(titan_releases, "lacks", lambda name: False)
    installed.update(torchtitan=titan, torch=torch)
    assert versions.torchtitan() == chosen
    starts = [note.partition(". ")[0] for note in versions.torchtitan_notes()]
    assert starts == ([] if is_tested else [f"TorchTitan {titan} is untested, and runs as 0.{chosen}.0"])


@pytest.mark.parametrize(
    ("titan", "torch", "problem", "advised"),
    [
        ("0.4.0", "2.14.1+rocm7.2", "needs torch 2.15 or newer, got 2.14.1+rocm7.2. To keep this torch", "==0.3.0"),
        ("0.5.0", "2.15.1", "needs torch 2.16 or newer, got 2.15.1. To keep this torch", "==0.4.0"),
        ("0.99.0", "2.15.1", "got 0.99.0. Update monarch-titan, or", ">=0.3.0,<=0.4.0"),
        ("1.0.0rc1", "2.16.0", "got 1.0.0rc1. Update monarch-titan, or", ">=0.3.0,<=0.5.0"),
    ],
)
def test_torchtitan_that_cannot_run_here_is_one_line(installed, monkeypatch, capsys, titan, torch, problem, advised):
    installed.update(torchtitan=titan, torch=torch)
    monkeypatch.setattr(moved_names, "release", moved_names.release.__wrapped__)
    assert main(["train", "llama3_debug"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith(f"{problem}: pip install 'torchtitan{advised}'")


def test_vendors_torch_is_judged_by_what_it_has(installed, monkeypatch):
    installed.update(torchtitan="0.5.0", torch="2.16.0a0+rocm10.2")
    monkeypatch.setattr("torch.optim.preserve_state_dtype_on_load", object(), raising=False)
    assert versions.torchtitan() == 5
    monkeypatch.delattr("torch.optim.preserve_state_dtype_on_load")
    with pytest.raises(ConfigError, match=r"has torch\.optim\.preserve_state_dtype_on_load, .* 'torchtitan==0.4.0'"):
        versions.torchtitan()


def test_installed_torch_has_what_its_torchtitan_needs():
    needs = moved_names.release().needs
    assert not (needs and titan_releases.lacks(needs)) and titan_releases.lacks("torch.optim.no_such_name")


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)
def test_source_tree_runs_as_its_nearest_release_whatever_is_installed(installed, monkeypatch, tmp_path, release):
    installed.update(torchtitan="0.99.0", torch="2.16.0")
    for module in [*list(stock.releases()[release.version].stock)[3:], "torchtitan.models.mine"]:
        (folder := tmp_path.joinpath(*module.split("."))).mkdir(parents=True, exist_ok=True)
        (folder / "__init__.py").touch()
    monkeypatch.setattr(versions, "torchtitan_folder", lambda: tmp_path / "torchtitan")
    assert versions.torchtitan_release() == release
    assert versions.torchtitan_notes()[0].endswith(f"nearest tested release, {release.version}")


def test_nightly_is_judged_by_its_files(installed):
    installed.update(torchtitan="0.99.0.dev20270101", torch="2.16.0")
    assert versions.torchtitan_release().version == importlib.metadata.distribution("torchtitan").version


@pytest.mark.parametrize(
    ("torch", "fits"), [("2.12.1", False), ("2.13.0a0", True), ("2.17.0a0", True), ("2.17.0", False)]
)
def test_range_of_torch_comes_from_the_table(installed, torch, fits):
    importlib.metadata.metadata(versions.NAME).replace_header("Requires-Dist", "torch")
    installed["torch"] = torch
    assert (versions.untried() == []) == fits


def test_nightly_of_torchft_is_uninstalled_before_its_release_is_installed(installed):
    importlib.metadata.metadata(versions.NAME)["Requires-Dist"] = "torchft==0.2.*"
    installed |= {"torchft": "0.2.0", "torchft-nightly": "2026.10.26"}
    command = "pip uninstall torchft-nightly torchft && pip install 'torchft==0.2.*'"
    assert versions.repair(versions.untried()).endswith(command)


def test_clone_of_another_version_in_the_working_directory_is_refused(tmp_path, monkeypatch, capsys):
    (clone := tmp_path / "monarch_titan").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    versions.check_working_directory()  # the folder around a clone has no package
    (clone / "__init__.py").touch()
    shutil.copy(version.__file__, clone)
    versions.check_working_directory()
    (clone / "version.py").write_text('VERSION = "0.2.0"')
    assert main(["demo"]) == 2
    assert "the trainers would import" in capsys.readouterr().err
