"""A whole run in one job of a real SLURM, with the guide's script as it is printed."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import sys
import time

import pytest

from monarch_titan.control.events import (
    HostsLent,
    JobsKept,
    OuterStep,
    ReplicaFailed,
    ReplicaStarted,
    Resumed,
    RunFinished,
    RunStarted,
    Step,
)
from monarch_titan.control.folder import requests
from tests.support import ROOT
from tests.support.clusters.batch_scripts import batch_job, continue_after_time_limit, script_of
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.lost_host import THREE_HOSTS, check_lost_hosts
from tests.support.clusters.network import SWITCH
from tests.support.clusters.slurm import MISSING, slurm, wait_until
from tests.support.runs.harness import SMALL, TrainingRun
from tests.support.runs.sigterm import ENDLESS, assert_read_once, saved_steps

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


def wait_for_both(run, step):
    for replica in range(2):
        run.wait_for_step(replica, step)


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


def test_scancel_saves(cluster, tmp_path):
    with guides_job(cluster, tmp_path, *ENDLESS) as run:
        wait_for_both(run, 3)
        cluster.ask("scancel", *cluster.jobs())
        cluster.wait_until_idle()
    assert saved_steps(run) == [max(event.step for event in run.events(Step))] * 2


def test_extra_node_replaces_a_dead_one_and_the_repaired_one_joins(cluster, tmp_path):
    command = re.search(r"`(sbatch .*join.*?)`", (ROOT / "docs/reference/clusters.md").read_text())[1]
    variables = f"PATH={tmp_path}:{os.environ['PATH']}", f"PYTHONPATH={ROOT}", "OMP_NUM_THREADS=1"

    def repair(node):
        cluster.repair(node)
        cluster.ask("env", f"--chdir={tmp_path}", *variables, *shlex.split(command), "--partition=debug", "--gres=none")

    with guides_job(cluster, tmp_path, *THREE_HOSTS, "monarch.extra_hosts=0") as run:
        check_lost_hosts(run, cluster.crash, repair, controller="node-0")
        until_no_job_runs(cluster)


def test_node_that_reboots_trains_again_and_no_other_agent_ends(cluster, tmp_path):
    options = "monarch.num_replicas=3", "fault_tolerance.sync_steps=5"
    with guides_job(cluster, tmp_path, *ENDLESS, *options) as run:
        run.wait_for(OuterStep, lambda step: step.committed and step.participants == 3)
        with cluster.rebooting("node-2"):
            off = time.time()
            run.wait_for(OuterStep, lambda step: step.time > off + 30 and step.committed)
        back = time.time()
        run.wait_for(OuterStep, lambda step: step.time > back and step.committed and step.participants == 3)
        print(f"it trains again after {time.time() - back:.0f} s")
        requests.ask(run.folder, {"stop": True})
        until_no_job_runs(cluster)
    assert [event.cause.partition(":")[0] for event in run.events(ReplicaFailed)] == ["host node-2"]
    assert [event.hosts for event in run.events(HostsLent) if event.time > off] == [["node-2"]]
    assert run.verdict().healthy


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


def test_job_with_too_few_nodes_saves_says_why_and_ends(cluster, tmp_path):
    with guides_job(cluster, tmp_path, *ENDLESS, "monarch.min_replicas=2") as run:
        wait_for_both(run, 3)
        run.wait_until(lambda: "node-0" in {host for event in run.events(HostsLent) for host in event.hosts})
        for node in ("node-1", "node-2"):
            cluster.crash(node)
        until_no_job_runs(cluster)
    (end,) = run.events(RunFinished)
    assert end.reason.startswith("this job has too few usable hosts, 1 of 2 (node-1: the scheduler has taken it out")
    assert max(saved_steps(run)) == max(event.step for event in run.events(Step))


@pytest.mark.parametrize(
    ("nodes", "option", "reason"),
    [
        (3, "monarch.num_replicas=2", "finds no GPU"),
        (1, "monarch.num_replicas=1", "finds no GPU"),
        (3, "monarch.slurm.prefix=['/no/apptainer']", "/no/apptainer: No such file"),
    ],
)
def test_job_whose_nodes_are_all_refused_says_why_and_ends(start_cluster, tmp_path, nodes, option, reason):
    cluster = start_cluster(gpus=8)
    with guides_job(cluster, tmp_path, option, flags=[f"--nodes={nodes}"]) as run:
        run.wait_for(RunStarted)
        until_no_job_runs(cluster)
        assert run.finish() == 1
    assert reason in run.terminal().strip().splitlines()[-1] and not run.events(ReplicaStarted)


@pytest.mark.parametrize(
    "flags", ["--gres=gpu:2", "--gpus=4", "--gpus-per-task=1 --ntasks-per-node=2 --cpus-per-task=1", "--exclusive"]
)
def test_each_gpu_gets_a_rank_however_the_job_has_asked_for_them(start_cluster, device, tmp_path, flags):
    cluster = start_cluster(gpus=2, size="CPUs=2 RealMemory=4000")
    options = "monarch.num_replicas=1", "training.steps=4", "monarch.host_check=none"
    options += ("monarch.recovery.hang_timeout_seconds=180",)
    script = "#!/bin/sh\nexec monarch-titan train run.toml\n"
    with batch_job(cluster, tmp_path, script, ["--nodes=2", *flags.split()], *ALLOCATION, *options, **device) as run:
        (tmp_path / "run.toml").write_text(re.sub(r"procs_per_host.*", "", SMALL.read_text()))
        assert run.finish() == 0, run.terminal()
    (lent,) = run.events(HostsLent)
    assert (run.events(RunStarted)[0].ranks_per_replica, lent.devices) == (2, ["2 x sim"])


def test_check_tests_all_nodes_of_a_job_that_has_fewer_than_all_replicas_need(cluster, tmp_path):
    check = sys.executable, "-m", "monarch_titan", "check", str(SMALL), *ALLOCATION, "monarch.num_replicas=5"
    command = cluster.on_login_node("salloc", "--nodes=3", *check)
    with TrainingRun(tmp_path, command=command, warm=False, environment=cluster.environment) as run:
        run.finish(180)
    assert "testing the links between 3 hosts" in run.terminal()


def test_interactive_allocation_outlives_its_controller_and_the_same_command_continues(cluster, tmp_path):
    train = shlex.join([sys.executable, "-m", "monarch_titan", "train", str(SMALL), *ALLOCATION, *ENDLESS])
    command = cluster.on_login_node("salloc", "--nodes=2", "sh", "-c", f"{train}; {train}; sleep 600")
    with TrainingRun(tmp_path, command=command, warm=False, environment=cluster.environment) as run:
        wait_for_both(run, 3)
        agents = cluster.ask("squeue", "--steps", "--noheader", "--format=%i")
        os.kill(int((run.folder / "run.lock").read_text().split()[0]), 9)
        wait_for_both(run, run.wait_for(Resumed).step + 1)
        assert cluster.ask("squeue", "--steps", "--noheader", "--format=%i") == agents
        requests.ask(run.folder, {"stop": True})
        run.wait_for(RunFinished)
        wait_until(lambda: not cluster.ask("squeue", "--steps", "--noheader"), cluster.folder)
        assert cluster.running()
    assert_read_once(run)
