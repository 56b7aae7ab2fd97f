"""The table of TorchTitan's releases, the records of each, and the command that compares with them."""

import os
import shutil
import subprocess
import sys
import tomllib

import pytest

from monarch_titan.installation import stock, versions
from monarch_titan.installation.titan_releases import RELEASES, titan_requirement
from tests.support import ROOT
from tests.tools.titan_release import record


def test_each_row_has_its_requirement_its_extra_and_its_records():
    """uv reads pyproject.toml without building, so that file has to repeat the table."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert {"torch", titan_requirement()} < set(project["dependencies"])
    extras = {name: each for name, each in project["optional-dependencies"].items() if name.startswith("titan")}
    assert extras == {f"titan{each.minor}": [f"torchtitan==0.{each.minor}.*"] for each in RELEASES}
    assert list(stock.releases()) == [each.version for each in RELEASES]
    assert all(record.path_of(each).exists() for each in RELEASES)


EDITS = {
    "config/configs.py": ("trace_buf_size", "trace_entries", "comm.trace_buf_size has vanished"),
    "components/checkpointer/base.py": ("latest_k: int = 10", "latest_k: int = 7", ".keep_latest_k was 10, and is 7"),
    "models/llama3/flavors.py": ("theta=500000", "theta=400000", "rope.theta was 500000, and is 400000"),
    "training_engine.py": ("_initialize_checkpointer", "_open", "Engine._initialize_checkpointer has vanished"),
}


@pytest.mark.slow
@pytest.mark.since(RELEASES[-1].minor, "the command compares with the newest release")
def test_command_names_each_change_in_a_copy_and_nothing_else(tmp_path):
    copy = shutil.copytree(versions.torchtitan_folder(), tmp_path / "torchtitan")
    for name, (old, new, _) in EDITS.items():
        (copy / name).write_text((copy / name).read_text().replace(old, new))
    command = [sys.executable, "-m", "tests.tools.titan_release"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 1, done.stderr
    assert [line for *_, line in EDITS.values() if line not in done.stdout] == []
    subjects = ("trace_buf_size", "keep_latest_k", "llama3", "_initialize_checkpointer")
    changes = [line for line in done.stdout.splitlines() if " was " in line or "vanished" in line]
    assert [line for line in changes if not any(subject in line for subject in subjects)] == []
