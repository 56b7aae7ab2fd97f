"""Each rank of a start imports the same code, however the user's code reaches it. A rank is a process here."""

import os
import subprocess
import sys

import pytest

from tests.support import ROOT

RANK = """
import pathlib, sys, zlib
from monarch_titan.runtime.frozen_sources import FrozenSources
home = pathlib.Path.cwd()
late = zlib.compress(b"VALUE = 'old'")
files = {str(home / "mine.py"): zlib.compress((home / "mine.py").read_bytes())}
FrozenSources(files | {str(home / name): late for name in ("late.py", "folder/late.py")}).install(home.parent / "notes")
import mine
"""

BY_PATH = """
spec = importlib.util.spec_from_file_location("any_name", {!r})
late = importlib.util.module_from_spec(spec)
spec.loader.exec_module(late)
"""


@pytest.fixture
def home(tmp_path):
    (tmp_path / "home").mkdir()
    (tmp_path / "home/late.py").write_text("VALUE = 'old'")
    return tmp_path / "home"


def value_in_rank(home, code):
    (home / "mine.py").write_text(f"import importlib.util, os, pathlib, subprocess, sys\n{code}\nprint(late.VALUE)")
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-B", "-c", RANK]
    return subprocess.check_output(command, cwd=home, env=environment, text=True, timeout=60).strip()


@pytest.mark.parametrize("code", [BY_PATH.format("late.py"), "from folder import late", "os.system(':'); import late"])
def test_edited_or_deleted_file_is_as_at_the_start(home, code):
    (home / "late.py").write_text("VALUE = 'edited'")
    os.utime(home / "late.py", (1, 1))
    assert value_in_rank(home, code) == "old"


@pytest.mark.parametrize("code", [BY_PATH.format("../late.py"), "sys.path.insert(0, '..'); import late"])
def test_file_that_the_controller_has_not_seen_is_as_the_first_rank_has_found_it(home, code):
    for value in ("first", "edited"):
        (home.parent / "late.py").write_text(f"VALUE = {value!r}")
        assert value_in_rank(home, code) == "first"


@pytest.mark.parametrize(
    "generate",
    [
        "pathlib.Path('late.py').write_text('VALUE = 7')",
        "pathlib.Path('draft').write_text('VALUE = 7'); os.replace('draft', 'late.py')",
        "subprocess.check_call('echo VALUE = 7 > late.py', shell=True)",
        "subprocess.check_output('echo VALUE = 7 > late.py', shell=True)",
        "subprocess.Popen('echo VALUE = 7 > late.py', shell=True).wait()",
        "import pickle; pickle.loads(pickle.dumps(os.system))('echo VALUE = 7 > late.py')",
    ],
)
def test_generated_file_is_imported_as_it_is_also_by_another_rank(home, generate):
    assert value_in_rank(home, f"{generate}; import late") == value_in_rank(home, "import late") == "7"


@pytest.mark.parametrize(
    "write", ["pathlib.Path('late.py').write_text('VALUE = 7')", "os.system('echo VALUE=7 >late.py')"]
)
def test_imported_file_that_a_rank_writes_changes_only_for_its_own_reload(home, write):
    code = f"import late; {write}; importlib.reload(late)"
    assert (value_in_rank(home, code), value_in_rank(home, "import late")) == ("7", "old")
