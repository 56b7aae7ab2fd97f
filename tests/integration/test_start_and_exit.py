"""The command starts its fork server before it imports TorchTitan, sets up the allocator, and exits at once."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from datetime import datetime

import psutil
import pytest

from monarch_titan.control.events import ReplicaStarted
from tests.support.runs.harness import SMALL, TrainingRun
from tests.support.runs.warm import PATH

pytestmark = pytest.mark.integration

SHORT = ("monarch.num_replicas=1", "training.steps=2")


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


def test_trainers_are_forks_of_the_first_server_and_do_not_sleep_at_the_end(tmp_path):
    with watched(tmp_path, *SHORT) as run:
        run.wait_for(ReplicaStarted)
        children = psutil.Process(run.process.pid).children()
        (server,) = (child for child in children if "forkserver_main" in " ".join(child.cmdline()))
        assert server.is_running() and server.children()
        assert run.finish() == 0, run.terminal()
        assert (run.folder / "forkserver.log").exists() and run.left_over(0) == []
    assert (tmp_path / "servers").read_text() == "before torch\n"
    # The first line announces TorchTitan's sleep.
    log = (run.folder / "replica_0/rank_0.log").read_text()
    times = re.findall(r"(\d{4}-\S+ [\d:,]+Z) - .*(?:Sleeping 2 seconds|Training completed)", log)
    before, after = map(datetime.fromisoformat, times)
    assert (after - before).total_seconds() < 1.9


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


@pytest.mark.parametrize(("variables", "aligned"), [({}, "True"), ({"THP_MEM_ALLOC_ENABLE": "0"}, "False")])
def test_cpu_trainers_use_huge_pages_unless_the_user_declines(monkeypatch, variables, aligned):
    """Torch then aligns large tensors to a page, even if the kernel has no huge pages."""
    monkeypatch.delenv("THP_MEM_ALLOC_ENABLE", raising=False)
    code = (
        "import os, torch; from monarch_titan import upstream; os.environ.update(upstream.NO_GPUS);"
        "from monarch_titan.titan.compat import install_cpu_device;"
        "install_cpu_device(); os.environ.clear(); tensors = [torch.empty(2**20) for _ in range(9)];"
        "print(all(tensor.data_ptr() % 4096 == 0 for tensor in tensors))"
    )
    output = subprocess.check_output([sys.executable, "-c", code], env=os.environ | variables, text=True, timeout=120)
    assert output.split()[-1] == aligned


THREAD_AT_IMPORT = """
import sys, threading
if "monarch_titan.host.preload" in sys.orig_argv:
    threading.Thread(target=threading.Event().wait, daemon=True).start()
"""
AGENTS = (
    *("monarch.scheduler=monarch", "monarch.controller_address=127.0.0.1"),
    "monarch.job.factory=tests.support.clusters.monarch_jobs.processes",
)


@pytest.mark.parametrize("scheduler", [(), AGENTS], ids=["local", "agents"])
def test_fork_server_that_cannot_preload_is_shown_in_the_terminal(tmp_path, scheduler):
    (tmp_path / "sitecustomize.py").write_text(THREAD_AT_IMPORT)
    options = ("monarch.num_replicas=1", "training.steps=2", *scheduler)
    with TrainingRun(tmp_path, *options, warm=False, environment={"PYTHONPATH": f"{tmp_path}:{PATH}"}) as run:
        assert run.finish() == 0, run.terminal()
    before_training, _ = run.terminal().split("training started")
    assert "restarts are slower" in before_training and "started threads" in before_training
