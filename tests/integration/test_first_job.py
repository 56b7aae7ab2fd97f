"""The commands of the guide for SLURM on a real SLURM, with a small model and three replicas of one rank."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Generator
from pathlib import Path

import pytest

from monarch_titan.control.events import HostsLent, OuterStep, ReplicaFailed, ReplicaStarted, Resumed
from tests.support.clusters.slurm import MISSING, Cluster, slurm
from tests.support.published import reference_logits
from tests.support.runs.harness import TrainingRun
from tests.support.runs.warm import PATH, warmed
from tests.support.shell_blocks import MODELS, PAGES, SLURM_GUIDE, write_inputs, write_program, write_toml

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slurm,
    pytest.mark.skipif(os.geteuid() != 0 or bool(MISSING), reason=f"needs root and {', '.join(MISSING) or 'all'}"),
]

SMALL = (
    *("monarch.num_replicas=3", "monarch.procs_per_host=1", "training.seq_len=32", "training.local_batch_size=1"),
    *("training.steps=100000", "fault_tolerance.sync_steps=5", "monarch.callbacks=[pace.Pace]"),
    *("monarch.recovery.hang_timeout_seconds=180", "monarch.compare_replicas=outer_step"),
)
PACE = """
import time
import monarch_titan

class Pace(monarch_titan.Callback):
    def on_step(self):
        time.sleep(0.4)
"""


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[Cluster]:
    with slurm(tmp_path_factory.mktemp("cluster") / "slurm", 4, size="CPUs=4 RealMemory=16384") as started:
        started.ask("scontrol", "create", "PartitionName=gpu", "Nodes=node-[0-2]")
        started.ask("scontrol", "create", "PartitionName=cpu", "Nodes=node-3")
        yield started


def wait_for_all(run: TrainingRun, since: float) -> None:
    run.wait_for(OuterStep, lambda step: step.time > since and step.committed and step.participants == 3)


def test_job_is_submitted_heals_stops_exports_and_continues(cluster: Cluster, tmp_path: Path) -> None:
    script, submit, dry_run, kill, stop = (block for block in PAGES[SLURM_GUIDE] if not block.excused)
    write_inputs(tmp_path)
    write_toml(tmp_path, script)
    (tmp_path / "controller.sh").write_text(script.text)
    (tmp_path / "pace.py").write_text(PACE)
    program = shlex.join(warmed([sys.executable, "-m", "monarch_titan"]))
    shrink = f'test -n "$SLURM_JOB_ID" && set -- "$@" {shlex.join(SMALL)}'
    write_program(tmp_path / "bin/monarch-titan", f'{shrink}\nexec {program} "$@"')
    variables = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "PYTHONPATH": PATH, "OMP_NUM_THREADS": "1"}
    cluster.environment |= variables

    def type_in(commands: str) -> str:
        try:
            return cluster.ask("env", f"--chdir={tmp_path}", "bash", "-euo", "pipefail", "-c", commands)
        except subprocess.CalledProcessError as error:
            pytest.fail(f"{commands}\n{error.stdout}\n{error.stderr}")

    with TrainingRun(tmp_path, command=["tail", "-F", "controller.out"]) as run:
        assert "--job-name=replica0" in type_in(dry_run.text)
        output = type_in(submit.text)
        assert "fits in H100-80GB" in output and output.count("--gres=gpu:8") == 8
        wait_for_all(run, 0)

        type_in(kill.text)
        wait_for_all(run, run.wait_for(ReplicaStarted, lambda event: event.attempt == 1).time)
        recovered = re.compile("replica 1 (healed from|restored its in-memory checkpoint)")
        run.wait_until(lambda: recovered.search(run.terminal()) is not None)
        assert len(run.events(HostsLent)) == 3
        assert {event.hosts[0] for event in run.events(ReplicaStarted)} == {"node-0", "node-1", "node-2"}

        assert "SIGKILL" in type_in(stop.text)
        resumed = run.wait_for(Resumed)
        assert resumed.step == max(step.step for step in run.events(OuterStep) if step.time < resumed.time)
        wait_for_all(run, time.time())
        type_in("monarch-titan stop run")
        cluster.wait_until_idle()
    assert [(event.replica, event.rank) for event in run.events(ReplicaFailed)] == [(1, 0)]
    assert run.verdict().healthy, run.terminal()
    assert not reference_logits(tmp_path / "my_model").equal(reference_logits(tmp_path / MODELS[0]))
