"""A command collects no garbage while it imports the libraries, and otherwise behaves as Python does."""

import gc
import subprocess
import sys

import pytest

from monarch_titan.cli.imports import importing_libraries
from monarch_titan.runtime import entry_point

COMMAND = """
import gc, sys
from monarch_titan import __main__
from monarch_titan.config import loader
from monarch_titan.errors import ConfigError

def load_given(given):
    class Notes:  # a class is freed only by the collector
        file = open("notes", "w")

    Notes.file.write(f"collects while loading: {gc.isenabled()}")
    sys.notes = Notes
    raise {"validate": SystemExit(2), "manifests": ConfigError("enough")}[sys.argv[1]]

loader.load_given = load_given
try:
    __main__.run()
finally:
    print(gc.isenabled(), gc.get_freeze_count() > 0)
"""


@pytest.mark.parametrize("command", ["validate", "manifests"])
def test_command_pauses_the_collector_and_still_flushes_a_file_of_that_time(tmp_path, command):
    """One command ends by an exception, and the other returns its exit code."""
    (tmp_path / "job.toml").touch()
    arguments = [sys.executable, "-c", COMMAND, command, "job.toml"]
    done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 2 and done.stdout.endswith("True True\n"), done.stderr
    assert (tmp_path / "notes").read_text() == "collects while loading: False"


def test_program_that_calls_a_command_keeps_its_collector(monkeypatch):
    monkeypatch.setattr(entry_point, "ends_with_its_run", False)
    monkeypatch.setattr(gc, "freeze", lambda: pytest.fail("the program's garbage would stay"))
    with importing_libraries():
        assert gc.isenabled()


@pytest.mark.parametrize("python", [("-m",), ("-P", "-m")], ids=["python -m", "as the installed command"])
@pytest.mark.parametrize("command", ["report .", "status .", "logs .", "attach .", "stop .", "branch . new"])
def test_command_that_looks_at_a_run_imports_nothing_from_the_working_folder(tmp_path, python, command):
    (tmp_path / "events.jsonl").touch()
    for module in ("rich", "argparse", "tomli", "tomlkit", "psutil", "torchtitan"):
        (tmp_path / f"{module}.py").write_text("open('imported', 'w').close()")
    arguments = [sys.executable, *python, "monarch_titan", *command.split()]
    done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert "Traceback" not in done.stderr and not (tmp_path / "imported").exists()
