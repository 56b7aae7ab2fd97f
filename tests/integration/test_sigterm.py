"""SIGTERM to all processes of a run on one host saves a checkpoint. SIGTERM to one rank fails its replica."""

from __future__ import annotations

import time
from pathlib import Path

import psutil
import pytest

from monarch_titan.control.events import ReplicaFailed, Resumed, Step
from tests.support.runs.harness import TrainingRun
from tests.support.runs.sigterm import ENDLESS, assert_read_once, saved_steps, terminate

pytestmark = pytest.mark.integration


def all_but_controller(run: TrainingRun) -> list[int]:
    """Return the run's processes without the controller, which is the oldest besides the client of a warm start."""
    oldest_first = sorted(run.processes(), key=lambda pid: (psutil.Process(pid).create_time(), pid))
    return oldest_first[2:]


@pytest.mark.parametrize("options", [("monarch.spares=1",), ("monarch.fork_server=false",)], ids=["forked", "spawned"])
@pytest.mark.ci(case="forked")
def test_all_replicas_save_one_step_and_the_same_command_continues(tmp_path: Path, options: tuple[str, ...]) -> None:
    with TrainingRun(tmp_path, *ENDLESS, *options) as run:
        for replica in range(2):
            run.wait_for_step(replica, 3)
        terminate(*all_but_controller(run))
        time.sleep(1)  # the controller is the last to get the signal
        run.process.terminate()
        assert run.finish(120) == 143, run.terminal()
        assert run.left_over() == []
    last = max(event.step for event in run.events(Step))
    assert saved_steps(run) == [last, last] and not run.events(ReplicaFailed)
    with TrainingRun(tmp_path, *ENDLESS, *(option for option in options if "fork_server" not in option)) as run:
        for replica in range(2):
            run.wait_for_step(replica, last + 1)
        terminate(*run.processes())  # the controller gets it twice, directly and from the client
        assert run.finish(120) == 143, run.terminal()
    assert [(event.step, event.replicas) for event in run.events(Resumed)] == [(last, [0, 1])]
    assert not run.events(ReplicaFailed)
    assert_read_once(run)


def test_dataloader_workers_outlast_it(tmp_path: Path) -> None:
    with TrainingRun(tmp_path, *ENDLESS, "monarch.num_replicas=1", "dataloader.num_workers=1") as run:
        run.wait_for_step(0, 3)
        others = all_but_controller(run)
        terminate(*others)
        time.sleep(1)
        assert set(others) <= set(run.processes())
        run.process.terminate()
        assert run.finish(120) == 143, run.terminal()
        assert run.left_over() == []
    assert saved_steps(run)[0] == run.events(Step)[-1].step and not run.events(ReplicaFailed)
