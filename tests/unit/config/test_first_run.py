"""Defaults and advice for a user's first run."""

from types import SimpleNamespace

import pytest
import torch

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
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


def test_validate_counts_a_missing_dataset_as_refused(capsys, tmp_path):
    assert main(["validate", "llama3_debug", f"dataloader.dataset_path={tmp_path}/missing"]) == 2
    assert "1 refused" in capsys.readouterr().out
