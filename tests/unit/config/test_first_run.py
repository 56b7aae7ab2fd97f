"""Defaults and advice for a user's first run."""

import re
import shlex
from types import SimpleNamespace

import pytest
import torch

from monarch_titan.cli.arguments import GROUPS
from monarch_titan.cli.main import _parser, main
from monarch_titan.config.checks import check_here
from monarch_titan.config.loader import load
from monarch_titan.config.option_warnings import mixture_notes
from monarch_titan.errors import ConfigError
from monarch_titan.estimate.throughput import local_gpu
from monarch_titan.titan import installed

NATIVE = '[torchtitan]\nmodule = "llama3"\nconfig = "llama3_debugmodel"\n'
LEGACY = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'


@pytest.mark.parametrize("text", [NATIVE, LEGACY], ids=["native", "legacy"])
@pytest.mark.parametrize(
    ("options", "saves"),
    [("", False), ("monarch.scheduler=ssh", True), ("monarch.scheduler=slurm checkpoint.enable=false", False)],
)
def test_cluster_saves_checkpoints_unless_they_are_turned_off(tmp_path, text, options, saves):
    (tmp_path / "run.toml").write_text(text)
    assert installed.titan_options(load(tmp_path / "run.toml", *options.split())).checkpoints == saves


def test_missing_tokenizer_names_the_download_command():
    with pytest.raises(
        ConfigError, match=r"hf download meta-llama/Llama-3.1-8B .* --local-dir ./assets/hf/Llama-3.1-8B$"
    ):
        installed.rules().check_tokenizer(load("llama3_8b_diloco"))


def test_cluster_recipe_on_a_laptop_names_a_recipe_that_works(monkeypatch, tmp_path):
    config = load("llama3_8b_diloco")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match=r"monarch-titan train llama3_debug$"):
        check_here(config)


@pytest.mark.parametrize(
    ("name", "gibibytes", "known"),
    [("NVIDIA H100 80GB HBM3", 79.2, "H100-80GB"), ("AMD Instinct MI325X", 256, "MI325X"), ("NVIDIA A100", 40, None)],
)
def test_local_gpu_is_recognized_by_name_and_memory(monkeypatch, name, gibibytes, known):
    found = SimpleNamespace(name=name, total_memory=gibibytes * 2**30)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: found)
    assert local_gpu() == known


@pytest.mark.parametrize(("gpu", "line"), [(None, "add monarch.target_gpu="), ("H200", "fits in H200")])
def test_validate_uses_the_local_gpu_or_names_the_option(monkeypatch, capsys, gpu, line):
    monkeypatch.setattr("monarch_titan.estimate.throughput.local_gpu", lambda: gpu)
    assert main(["validate", "llama3_debug"]) == 0
    assert line in capsys.readouterr().out


def test_help_lists_each_command_once_and_its_examples_parse():
    parser = _parser()
    assert sorted(re.findall(r"^  ([a-z]+)  ", parser.format_help(), re.MULTILINE)) == sorted(parser.commands)
    for names, example in GROUPS.values():
        assert parser.parse_args(shlex.split(example)).command.__name__ in names.split()


def test_validate_counts_a_missing_dataset_as_refused(capsys, tmp_path):
    assert main(["validate", "llama3_debug", f"dataloader.dataset_path={tmp_path}/missing"]) == 2
    assert "1 refused" in capsys.readouterr().out


def test_validate_names_the_sync_method_and_suggests_local_text(capsys, tmp_path):
    (tmp_path / "a.txt").write_text("text")
    main(["validate", "llama3_debug", "dataloader.dataset=c4_test", f"dataloader.dataset_path={tmp_path}"])
    output = capsys.readouterr().out
    assert "replicas sync with diloco every 20 steps" in output and 'set it to "local_text"' in output


def test_mixture_is_announced_with_its_shares():
    config = load("llama3_debug", "data.sources=[{path:a,weight:3},{path:b,weight:1}]")
    assert mixture_notes(config) == ["data: 75.0% from a, 25.0% from b"]
