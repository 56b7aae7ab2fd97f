"""``validate`` answers for a configuration function of each module that TorchTitan ships."""

import ast
import contextlib
import importlib.util
import math
import os
from pathlib import Path
from unittest import mock

import pytest

from monarch_titan.cli.validate import validate_options
from monarch_titan.config.loader import find, load_given
from monarch_titan.config.writer import to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.titan import installed

pytestmark = pytest.mark.integration


def functions_in(file):
    """Return the public functions that make a configuration without arguments, those of small models first."""
    names = [
        node.name
        for node in ast.parse(file.read_bytes()).body
        if isinstance(node, ast.FunctionDef)
        and not node.name.startswith("_")
        and node.name != "main"
        and len(node.args.args) == len(node.args.defaults)
        and all(node.args.kw_defaults)
    ]
    return sorted(names, key=lambda name: "debug" not in name)


def shipped():
    root = Path(importlib.util.find_spec("torchtitan").origin).parents[1]
    for file in sorted([*root.glob("torchtitan/**/config_registry.py"), *root.glob("torchtitan_recipes/**/*.py")]):
        module = ".".join(file.relative_to(root).with_suffix("").parts)
        yield from ((module, function) for function in functions_in(file)[:1])


@pytest.fixture(autouse=True)
def _warm(monkeypatch, tmp_path):
    """These tests need no other process. Some functions ask the Hub, or set variables."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(os.environ):
        yield


def ranks_of(config):
    options = installed.titan_options(config)
    stage = max(1, options.dp_shard) * options.cp * options.tp
    return options.dp_replicate * options.pp * math.lcm(stage, options.ep)


@pytest.mark.parametrize(("module", "function"), list(shipped()))
@pytest.mark.ci
def test_validate_answers(module, function, record_property):
    options = [f"torchtitan.module={module}", f"torchtitan.config={function}", "monarch.scheduler=slurm"]
    with contextlib.suppress(ConfigError):
        ranks = ranks_of(load_given(find(None, options)).config)
        options += ["monarch.procs_per_host=1", f"monarch.hosts_per_replica={ranks}"]
    result = validate_options(find(None, options))
    no_estimate = [note for note in result.notes if note.startswith("the memory cannot be estimated")]
    record_property("outcome", "error" if result.errors else "estimate" if result.estimate else "note")
    record_property("lines", result.errors or no_estimate)
    assert result.errors or result.estimate or no_estimate
    assert not any("\n" in line for line in (*result.errors, *result.notes))
    if not result.errors:
        assert function in to_toml(result.config)
