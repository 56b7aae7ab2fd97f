"""``prepare`` refuses a run before it changes the folder, and holds the folder's lock while the plan is in use."""

import dataclasses
import os

import pytest

from monarch_titan.config.loader import load
from monarch_titan.control.events import RunStarted
from monarch_titan.control.folder import requests
from monarch_titan.errors import ConfigError
from monarch_titan.plugin.prepare import prepare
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


USERS_FILES = (
    *(
        "config.toml",
        "events.jsonl",
        "first_model.json",
        "last_failure.json",
        "hosts.json",
        "hosts/owner.json",
        "run.lock",
    ),
    *("starts.json", "bucket_history.json", "transfers/a", "step_assets/tokenizer/a", "hub_answers/a", "ask-ann.txt"),
    *("ask-ann.request", "hosts/my.events", "data_manifests/a.json"),
)


def contents(folder):
    return {path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_start_keeps_each_file_of_the_user_and_renames_none_of_its_own(tmp_path, capsys):
    for name in USERS_FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"# my {name}\n")
    users = contents(tmp_path)
    for steps in (20, 40):
        with prepare(on_a_cluster(tmp_path, f"training.steps={steps}"), [print]):
            assert users <= contents(tmp_path)
    lines = capsys.readouterr().err.splitlines()
    assert (
        f"your {tmp_path}/config.toml is now config.original.toml, because the run writes its own config.toml" in lines
    )
    assert len(lines) == len(list(tmp_path.rglob("*.original*"))) == 9


def test_each_edited_config_is_kept_and_a_refused_start_leaves_it(tmp_path):
    for note in ("", "# first\n", "# second\n"):
        with (tmp_path / "config.toml").open("a") as file:
            file.write(note)
        edited = (tmp_path / "config.toml").read_text()
        with pytest.raises(ConfigError), prepare(on_a_cluster(tmp_path, "fault_tolerance.sync_steps=0"), []):
            pass
        assert (tmp_path / "config.toml").read_text() == edited
        with prepare(on_a_cluster(tmp_path), []):
            pass
    assert (tmp_path / "config.original-2.toml").read_text().endswith("# first\n")
    assert (tmp_path / "config.original-3.toml").read_text().endswith("# second\n")
