"""A whole run in one job of a real SLURM, with the guide's script as it is printed."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import time

import pytest

from monarch_titan.control.events import (
    JobsKept,
    Resumed,
    Step,
)
from tests.support import ROOT
from tests.support.clusters.batch_scripts import batch_job, continue_after_time_limit, script_of
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.lost_host import THREE_HOSTS, check_lost_hosts
from tests.support.clusters.network import SWITCH
from tests.support.clusters.slurm import MISSING, slurm, wait_until
from tests.support.runs.sigterm import ENDLESS, saved_steps

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slurm,
    pytest.mark.skipif(os.geteuid() != 0 or bool(MISSING), reason=f"needs root and {', '.join(MISSING) or 'all'}"),
]

ALLOCATION = "dump_folder=run", "monarch.scheduler=allocation"
ON_CPUS = ["--nodes=3", "--gres=none"]


@pytest.fixture
def start_cluster(tmp_path_factory):
    """Each test has its own: after jobs that have lost nodes, SLURM 22.05 leaves later ones queued for minutes."""
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(slurm(tmp_path_factory.mktemp("cluster") / "slurm", 3, **options))


@pytest.fixture
def cluster(start_cluster):
    return start_cluster()


def guides_job(cluster, folder, *options, flags=ON_CPUS, **variables):
    return batch_job(cluster, folder, script_of("my-run"), flags, *ALLOCATION, *options, **variables)


def until_no_job_runs(cluster):
    """It allows 3 minutes."""
    began = time.monotonic()
    wait_until(lambda: not cluster.running(), cluster.folder)
    print(f"no job after {time.monotonic() - began:.0f} s")


@pytest.mark.ci
def test_contract_in_salloc(cluster, tmp_path):
    commands = {"preempt": "scancel --signal=TERM $SLURM_JOB_ID", "jobs": "squeue --steps | sed -n /replica/p"}
    options = "monarch.scheduler=allocation", "monarch.num_replicas=3"
    site = Site(options=options, names=("node-0", "node-1", "node-2"), **commands)
    environment = {**cluster.environment, VARIABLE: "set"}
    check_contract(tmp_path, site, "salloc", "--nodes=3", namespace=SWITCH, environment=environment)


def test_time_limit_saves_and_the_next_job_continues(cluster, tmp_path):
    with guides_job(cluster, tmp_path, *ENDLESS) as run:
        continue_after_time_limit(cluster, run)
    assert not run.events(JobsKept)


def test_extra_node_replaces_a_dead_one_and_the_repaired_one_joins(cluster, tmp_path):
    command = re.search(r"`(sbatch .*join.*?)`", (ROOT / "docs/reference/clusters.md").read_text())[1]
    variables = f"PATH={tmp_path}:{os.environ['PATH']}", f"PYTHONPATH={ROOT}", "OMP_NUM_THREADS=1"

    def repair(node):
        cluster.repair(node)
        cluster.ask("env", f"--chdir={tmp_path}", *variables, *shlex.split(command), "--partition=debug", "--gres=none")

    with guides_job(cluster, tmp_path, *THREE_HOSTS, "monarch.extra_hosts=0") as run:
        check_lost_hosts(run, cluster.crash, repair, controller="node-0")
        until_no_job_runs(cluster)


def test_job_saves_and_ends_when_its_first_node_dies_and_the_next_job_continues(cluster, tmp_path):
    with guides_job(cluster, tmp_path, *ENDLESS, "monarch.num_replicas=3") as run:
        for replica in range(3):
            run.wait_for_step(replica, 3)
        cluster.crash("node-0")
        until_no_job_runs(cluster)
    saved = max(saved_steps(run))
    assert saved >= 3
    cluster.clear()
    with run:
        resumed = run.wait_for(Resumed)
        run.wait_for(Step, lambda event: event.time > resumed.time and event.step > resumed.step)
    assert resumed.step >= saved
