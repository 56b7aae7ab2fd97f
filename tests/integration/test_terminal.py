"""A run in an interactive shell, with the usual limit of open files."""

import os
import resource
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from monarch_titan import Callback
from monarch_titan.control.events import ReplicaFailed, RunFinished, Step
from tests.support.runs.harness import SMALL, TrainingRun
from tests.support.runs.sigterm import ENDLESS, assert_read_once, saved_steps

pytestmark = pytest.mark.integration

PAUSE_SECONDS = 40
"""Longer than Monarch's default timeouts."""


class Monitor(Callback):
    """Does what works under torchrun."""

    def on_begin(self):
        self.program = subprocess.Popen(["sleep", "600"])

    def on_step(self):
        signal.signal(signal.SIGUSR2, lambda *_: self.save_all())


def test_run_outlasts_ctrl_z_and_saves_when_its_terminal_closes(tmp_path: Path):
    train = [sys.executable, "-m", "monarch_titan", "train", str(SMALL), "dump_folder=run", *ENDLESS]
    train.append("monarch.callbacks=[tests.integration.test_terminal.Monitor]")
    ours, theirs = os.openpty()
    # The first terminal that the leader of a session opens becomes its controlling terminal.
    shell = f"ulimit -Sn 1024; exec env --default-signal HISTFILE= bash --norc -i <>{os.ttyname(theirs)} 2>&0"
    with (
        open(ours, "wb", buffering=0) as keyboard,
        open(theirs, "rb"),
        TrainingRun(tmp_path, command=["sh", "-c", shell], warm=False) as run,
    ):
        keyboard.write(f"{shlex.join(train)}\n".encode())
        for replica in range(2):
            run.wait_for_step(replica, 3)
        (controller,) = psutil.Process(run.process.pid).children()
        for pid in (controller.pid, run.started(0).pids[0]):
            assert resource.prlimit(pid, resource.RLIMIT_NOFILE)[0] > 1024
        keyboard.write(b"\x1a")
        run.wait_until(lambda: controller.status() == psutil.STATUS_STOPPED)
        time.sleep(PAUSE_SECONDS)
        keyboard.write(b"fg\n")
        continued = time.time()
        run.wait_until(lambda: len({step.replica for step in run.events(Step) if step.time > continued}) == 2, 60)
        keyboard.close()
        assert run.left_over(120) == []
    last = max(event.step for event in run.events(Step))
    assert saved_steps(run) == [last, last] and not run.events(ReplicaFailed)
    assert run.events(RunFinished)[0].reason == "SIGHUP"
    assert "is skipped: the run itself saves" in (run.folder / "replica_0" / "rank_0.log").read_text()
    assert_read_once(run)
