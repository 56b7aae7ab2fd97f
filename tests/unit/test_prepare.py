"""``prepare`` refuses a run before it changes the folder, and holds the folder's lock while the plan is in use."""

import dataclasses
import os

import pytest

from monarch_titan.config.loader import load
from monarch_titan.control.events import RunStarted
from monarch_titan.control.folder import requests
from monarch_titan.errors import ConfigError
from monarch_titan.prepare import prepare
from monarch_titan.version import VERSION


def on_a_cluster(folder, *options):
    """It is not adapted to this host, which would change the process."""
    cluster = "monarch.scheduler=ssh", "monarch.ssh.names=[a,b,c,d,e,f]", "monarch.ssh.ssh=[echo]"
    return load("llama3_debug", f"dump_folder={folder}", *cluster, *options)


def test_plan_is_frozen_and_its_folder_is_locked(tmp_path):
    with prepare(on_a_cluster(tmp_path), [print]) as plan:
        assert [type(event) for event in plan.first_events] == [RunStarted]
        assert (plan.checkpoint.step, plan.observers) == (0, (print,))
        assert (tmp_path / "config.toml").read_text().startswith(f"# Written by monarch-titan {VERSION}\n")
        with pytest.raises(dataclasses.FrozenInstanceError):
            plan.checkpoint = None
        in_use = rf"^dump_folder is in use by process {os.getpid()} on \S+: stop the run in {tmp_path},"
        with pytest.raises(ConfigError, match=in_use), prepare(on_a_cluster(tmp_path), []):
            pass
    with requests.lock_folder(tmp_path):
        pass


def test_refused_run_leaves_no_folder(tmp_path):
    config = on_a_cluster(tmp_path / "run", "fault_tolerance.sync_steps=0")
    with pytest.raises(ConfigError, match="sync_steps must"), prepare(config, []):
        pass
    assert not (tmp_path / "run").exists()
