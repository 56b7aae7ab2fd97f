"""The command starts its fork server before it imports TorchTitan, sets up the allocator, and exits at once."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.runs.harness import SMALL, TrainingRun

pytestmark = pytest.mark.integration


WATCHED = """
import pathlib, runpy, sys
def note(event, arguments):
    if event == "subprocess.Popen" and "forkserver_main" in str(arguments[1]):
        with pathlib.Path("servers").open("a") as file:
            print("after torch" if "torch" in sys.modules else "before torch", file=file)
sys.addaudithook(note)
runpy.run_module("monarch_titan", run_name="__main__")
"""
"""The command, with a line in the file ``servers`` for each fork server that it starts."""


def watched(folder, *overrides: str) -> TrainingRun:
    command = (sys.executable, "-c", WATCHED, "train", str(SMALL), f"dump_folder={folder / 'run'}", *overrides)
    return TrainingRun(folder, command=command, warm=False)


def test_bad_input_leaves_no_server(tmp_path):
    with watched(tmp_path, "training.steps=-1") as run:
        assert run.finish() == 2
        assert len(run.terminal().splitlines()) == 1 and run.left_over(0) == []
    assert (tmp_path / "servers").read_text() == "before torch\n"


def test_exit_waits_for_threads_runs_handlers_and_flushes_but_frees_nothing(tmp_path):
    code = """
import atexit, runpy, threading
class Library:
    def __del__(self):
        print("freed")
library, file = Library(), open("file", "w")
file.write("flushed")
atexit.register(print, "handler")
threading.Timer(1, print, ["thread"]).start()
runpy.run_module("monarch_titan", run_name="__main__")
"""
    command = [sys.executable, "-c", code, "train", "missing.toml"]
    ended = subprocess.run(command, cwd=tmp_path, check=False, capture_output=True, text=True, timeout=60)
    assert (ended.returncode, ended.stdout, (tmp_path / "file").read_text()) == (2, "thread\nhandler\n", "flushed")
