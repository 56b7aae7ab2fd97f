"""Batch scripts on a real SLURM, when time limits come and nodes fail: those of the manual, and those of replicas."""

from __future__ import annotations

import os
from collections.abc import Generator

import pytest

from monarch_titan.control.events import (
    HostsLent,
    JobsKept,
)
from tests.support.clusters.batch_scripts import batch_job, continue_after_time_limit, script_of
from tests.support.clusters.slurm import MISSING, Cluster, slurm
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
