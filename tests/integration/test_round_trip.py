"""20 steps under torchrun with 4 ranks, 20 as two replicas of 2, and 20 under torchrun again, as in the guide."""

import json
import os
import shutil
import statistics
import subprocess
import sys
from collections import defaultdict

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.events import ReplicaFailed, Resumed
from tests.support.parity.round_trip import write_inputs
from tests.support.runs.harness import NO_COPIES, PEER_WAITS, TrainingRun
from tests.support.runs.warm import PATH

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1200)]

JOB = """
torchtitan = { module = "tests.support.parity.round_trip", config = "job" }
monarch = { num_replicas = 2, procs_per_host = 2 }
"""
KILL = "monarch.faults.schedule=['SIGKILL replica 1 rank 1 at step 24']"
SYNCHRONOUS = "fault_tolerance.semi_sync_method=none"


class Project:
    def __init__(self, family, folders, ranks=4):
        self._ranks = ranks
        self._folders = folders
        inputs = folders.mktemp("inputs")
        write_inputs(inputs)
        self._variables = {
            "FAMILY": family,
            "INPUTS": str(inputs),
            "HF_HOME": str(inputs / "hf"),
            "HF_HUB_OFFLINE": "1",
        }
        self.whole = self.torchrun(folders.mktemp("whole"))

    def torchrun(self, folder, **variables):
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command += [f"--nproc-per-node={self._ranks}", "-m", "tests.support.parity.round_trip_rank"]
        variables |= os.environ | self._variables | {"PYTHONPATH": PATH, "OMP_NUM_THREADS": "1"}
        done = subprocess.run(
            command, cwd=folder, env=variables, capture_output=True, text=True, timeout=500, check=False
        )
        assert done.returncode == 0, done.stderr[-5000:]
        return folder

    def one_replica(self, folder):
        (folder / "job.toml").write_text(JOB)
        options = "monarch.num_replicas=1", "torchtitan.tokenization=torchtitan", SYNCHRONOUS
        with TrainingRun(folder, *options, config=folder / "job.toml", environment=self._variables) as run:
            assert run.finish(500) == 0, run.terminal()
        return folder

    def other_layout(self):
        return self.torchrun(self._folders.mktemp("hsdp"), REPLICATE="2")

    def round_trip(self, folder, *options):
        """Return the middle part, which has begun from step 20 of the run under torchrun."""
        first = shutil.copytree(self.whole / "run/checkpoint/step-20", folder / "run/checkpoint/step-20")
        files = {file: file.read_bytes() for file in first.iterdir()}
        (folder / "job.toml").write_text(JOB)
        options = "training.steps=40", PEER_WAITS, *options
        with TrainingRun(folder, *options, config=folder / "job.toml", environment=self._variables) as run:
            assert run.finish(500) == 0, run.terminal()
        assert [each.step for each in run.events(Resumed)] == [20] and "a step had" not in run.terminal()
        assert main(["export", str(run.folder), "--for-torchtitan"]) == 0
        assert not any(b"monarch_titan" in file.read_bytes() for file in (run.folder / "checkpoint/step-40").iterdir())
        self.torchrun(folder)
        assert {file: file.read_bytes() for file in first.iterdir()} == files
        return run


def rows_in(folder):
    """Return the step, the batch and the loss that each process has noted, the earliest process first."""
    files = sorted(folder.glob("steps-*"), key=lambda file: file.stat().st_mtime)
    return [[json.loads(line) for line in file.read_text().splitlines()] for file in files]


def steps_in(folder):
    """Return step -> batch -> loss, from step 21 on."""
    steps = defaultdict(dict)
    for step, batch, loss in (row for rows in rows_in(folder) for row in rows if row[0] > 20):
        steps[step][batch] = loss
    return steps


def largest_difference(folder, other):
    """Return that of the losses, after checking that each step has the same batches."""
    ours, theirs = steps_in(folder), steps_in(other)
    assert {step: set(each) for step, each in ours.items()} == {step: set(each) for step, each in theirs.items()}
    assert len(ours) == 40
    return max(abs(statistics.mean(ours[step].values()) - statistics.mean(theirs[step].values())) for step in ours)


def test_synchronous_replicas_keep_the_batches_and_the_loss_curve_also_through_a_kill(tmp_path_factory, tmp_path):
    project = Project("llama3", tmp_path_factory)
    project.round_trip(tmp_path, SYNCHRONOUS)
    ours = largest_difference(tmp_path, project.whole)
    layouts = largest_difference(project.other_layout(), project.whole)
    print(f"largest difference of the losses from torchrun's: {ours:.2g}; between two layouts: {layouts:.2g}")
    assert ours <= max(layouts, 1e-5), "a float32 near a loss of 3 has steps of 2e-7"

    killed = tmp_path_factory.mktemp("killed")
    assert project.round_trip(killed, SYNCHRONOUS, KILL, NO_COPIES).events(ReplicaFailed)
    assert largest_difference(killed, project.whole) < 1e-4
