"""Batch scripts on a real SLURM, when time limits come and nodes fail: those of the manual, and those of replicas."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import Generator

import psutil
import pytest

from monarch_titan.control.events import (
    HostsLent,
    JobsKept,
)
from monarch_titan.launch.agents.job_queue import agent_command
from monarch_titan.launch.schedulers.slurm import SlurmScheduler
from monarch_titan.options import schedulers
from tests.support import ROOT
from tests.support.clusters.batch_scripts import batch_job, continue_after_time_limit, script_of
from tests.support.clusters.slurm import MISSING, Cluster, slurm, wait_until
from tests.support.runs.sigterm import ENDLESS

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slurm,
    pytest.mark.skipif(os.geteuid() != 0 or bool(MISSING), reason=f"needs root and {', '.join(MISSING) or 'all'}"),
]


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[Cluster]:
    """Each test has its own: after jobs that have lost nodes, SLURM 22.05 leaves later ones queued for minutes."""
    with slurm(tmp_path_factory.mktemp("cluster") / "slurm", 3) as started:
        yield started


def test_time_limit_signal_of_the_documented_script_leaves_a_checkpoint_and_the_jobs(cluster, tmp_path):
    options = "dump_folder=run", "monarch.scheduler=slurm", *ENDLESS
    with batch_job(cluster, tmp_path, script_of("first-job"), ["--cpus-per-task=1", "--mem=0"], *options) as run:
        continue_after_time_limit(cluster, run)
    (kept,) = run.events(JobsKept)
    jobs = [(event.job, event.number) for event in run.events(HostsLent)]
    assert sorted(jobs[:2]) == sorted(jobs[2:])
    assert set(kept.numbers) == {number for _, number in jobs}


RELEASED_SCRIPT = """\
#!/bin/bash
#SBATCH --no-kill --nodes=3 --ntasks-per-node=1 --exclusive --mem=0 --time=24:00:00 --signal=B:TERM@1800
#SBATCH --open-mode=append
mkdir -p run
srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpu-bind=none monarch-titan join run &
unset "${!SQUEUE_@}"
has_first="squeue --noheader --jobs=$SLURM_JOB_ID --nodelist=$SLURMD_NODENAME 2>&1 | grep -q ."
srun --overlap --relative=1 --nodes=1 --ntasks=1 sh -c "while $has_first; do sleep 60; done; scancel $SLURM_JOB_ID" &
exec monarch-titan train run.toml dump_folder=run monarch.scheduler=ssh monarch.extra_hosts=1
"""


def test_script_of_the_last_release_saves_at_its_time_limit_and_the_next_job_continues(cluster, tmp_path):
    with batch_job(cluster, tmp_path, RELEASED_SCRIPT, [], *ENDLESS) as run:
        continue_after_time_limit(cluster, run)
    assert 'set monarch.scheduler = "allocation"' in run.terminal()


@pytest.fixture
def submit(cluster, tmp_path, monkeypatch):
    """Submits the job of a replica with three hosts that outlives them, and returns its id."""
    monkeypatch.setenv("SLURM_CONF", cluster.environment["SLURM_CONF"])
    monkeypatch.setenv("PATH", f"{cluster.commands()}:{os.environ['PATH']}")
    (tmp_path / "hosts").mkdir()

    def submit(command, **options):
        setup = f"set -eu; PATH={os.environ['PATH'].partition(':')[2]}; exec > >(cat); sleep 600 &"
        scheduler = SlurmScheduler(schedulers.Slurm(setup=setup, **options), tmp_path, outlives_nodes=True)
        return asyncio.run(scheduler.submit("replica0-abcdef", 3, command))

    return submit


def test_reboot_of_a_node_leaves_the_other_agents_of_a_replicas_job_and_their_exit_ends_it(cluster, submit, tmp_path):
    submit(["sh", "-c", f"echo $$ > {tmp_path}/$MONARCH_TITAN_HOST-$SLURMD_NODENAME; exec sleep 600"])
    files = [tmp_path / f"{number}-node-{number}" for number in range(3)]
    wait_until(lambda: all(file.exists() and file.read_text() for file in files), tmp_path / "hosts")
    others = [psutil.Process(int(file.read_text())) for file in files[:2]]
    with cluster.rebooting("node-2"):
        time.sleep(70)  # SLURM reports a missing step only if that is older than its MessageTimeout
    log = tmp_path / "hosts/replica0.log"
    wait_until(lambda: "Job step aborted" in log.read_text(), log.parent)
    assert psutil.wait_procs(others, timeout=5)[0] == []
    for process in others:
        process.terminate()
    wait_until(lambda: not cluster.running(), tmp_path / "hosts")
    wait_until(lambda: cluster.ask("squeue", "--noheader", "--states=all", "--format=%T") == "FAILED\n", log.parent)


def test_replicas_job_without_its_first_node_ends_when_agents_in_containers_give_up(cluster, submit, tmp_path):
    without_slurm = [str(shutil.which("env")), "PATH=/nowhere", f"PYTHONPATH={ROOT}"]
    submit(agent_command(tmp_path, "replica0-abcdef"), prefix=without_slurm)
    log = tmp_path / "hosts/replica0.log"
    wait_until(lambda: log.exists() and log.read_text().count("has started") == 3, log.parent)
    cluster.crash("node-0")
    assert cluster.running()
    wait_until(lambda: not cluster.running(), log.parent)
    assert "has no controller, so it is cancelled" in log.read_text()
