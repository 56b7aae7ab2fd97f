"""A whole run in one job of a real SLURM, with the guide's script as it is printed."""

from __future__ import annotations

import contextlib
import os

import pytest

from monarch_titan.control.events import (
    JobsKept,
)
from tests.support.clusters.batch_scripts import batch_job, continue_after_time_limit, script_of
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.network import SWITCH
from tests.support.clusters.slurm import MISSING, slurm
from tests.support.runs.sigterm import ENDLESS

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
