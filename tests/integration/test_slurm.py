"""Replicas in jobs of a real SLURM, whose nodes are hosts of their own as far as the network goes."""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections.abc import Callable, Generator
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    HostsLent,
    OuterStep,
    ReplicaFailed,
    ReplicaLeft,
    ReplicaStarted,
)
from monarch_titan.launch.schedulers.job_keeper import mesh_name
from monarch_titan.launch.schedulers.slurm import SlurmScheduler
from monarch_titan.options import schedulers
from tests.support import ROOT
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.network import SWITCH, address
from tests.support.clusters.slurm import MISSING, Cluster, slurm
from tests.support.runs.harness import SMALL, TrainingRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slurm,
    pytest.mark.skipif(os.geteuid() != 0 or bool(MISSING), reason=f"needs root and {', '.join(MISSING) or 'all'}"),
]

SLOW = "dataloader.batch_seconds=0.05"
IMAGE_PYTHON = """\
#!/bin/sh
echo $SEEN $FROM_SRUN ${{APPTAINER_CONTAINER##*/}} > {folder}/seen
exec {python} "$@"
"""
PATIENT = "monarch.recovery.hang_timeout_seconds=180"


@pytest.fixture(scope="module")
def started_cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[Cluster]:
    with slurm(tmp_path_factory.mktemp("cluster") / "slurm", 3) as started:
        yield started


@pytest.fixture
def cluster(started_cluster: Cluster) -> Generator[Cluster]:
    yield started_cluster
    started_cluster.clear()


@pytest.fixture
def run_on(cluster: Cluster, tmp_path: Path) -> Callable[..., TrainingRun]:
    """Starts a run on the cluster's controller, as on a login node."""

    def run_on(*options: str, warm: bool = True, names: bool = False) -> TrainingRun:
        """With ``names``, the controller has the login node's name, and knows those of the nodes."""
        options = ("monarch.scheduler=slurm", "fault_tolerance.sync_steps=5", PATIENT, *options)
        if names:
            train = [sys.executable, "-m", "monarch_titan", "train", str(SMALL), f"dump_folder={tmp_path}/run"]
            command = cluster.on_login_node(*train, *options)
            return TrainingRun(tmp_path, command=command, warm=False, environment=cluster.environment)
        return TrainingRun(tmp_path, *options, warm=warm, namespace=SWITCH, environment=cluster.environment)

    return run_on


def ended(run: TrainingRun, cluster: Cluster) -> None:
    """Replicas are equal, no batch was lost or read twice, and nothing is left."""
    assert run.left_over(120) == []
    cluster.wait_until_idle()
    assert run.verdict().healthy, run.terminal()
    assert not (run.folder / "hosts.json").exists()


@pytest.mark.ci
def test_contract(cluster, tmp_path):
    options = "monarch.scheduler=slurm", f"monarch.slurm.setup='cd /; export {VARIABLE}=set'"
    commands = {"preempt": "scancel $JOB", "jobs": "squeue --noheader"}
    site = Site(options=options, hosts=2, names=("node-0", "node-1", "node-2"), **commands)
    check_contract(tmp_path, site, namespace=SWITCH, environment=cluster.environment)


def wait_for_move(run: TrainingRun, replica: int) -> None:
    """Return when a replica has left its job and committed an outer step in another one."""
    left = run.wait_for(ReplicaLeft, lambda event: event.replica == replica and event.moves)
    back = run.wait_for(ReplicaStarted, lambda event: event.replica == replica and event.time > left.time)
    run.wait_for(OuterStep, lambda step: step.replica == replica and step.time > back.time and step.committed)


def test_run_outlives_the_time_limit_of_its_jobs(cluster, run_on):
    with run_on("training.steps=100000", "dataloader.batch_seconds=0.3", "monarch.slurm.time=1") as run:
        for replica in range(3):
            wait_for_move(run, replica)
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == 128 + signal.SIGTERM
        ended(run, cluster)
    assert len({event.number for event in run.events(HostsLent)}) >= 6
    assert not run.events(ReplicaFailed), run.terminal()


@pytest.fixture
def scheduler(cluster, tmp_path, monkeypatch):
    """The scheduler of a run whose folder has one of sbatch's patterns in its name."""
    monkeypatch.setenv("SLURM_CONF", cluster.environment["SLURM_CONF"])
    monkeypatch.setenv("PATH", f"{cluster.commands()}:{os.environ['PATH']}")
    (tmp_path / "100%j/hosts").mkdir(parents=True)
    return SlurmScheduler(schedulers.Slurm(), tmp_path / "100%j")


def test_slurm_job_of_monarch_heals_after_a_kill_and_after_scancel(cluster: Cluster, run_on) -> None:
    options = ("monarch.scheduler=monarch", "monarch.job.factory=tests.support.clusters.monarch_jobs.slurm", SLOW)
    options += ("monarch.num_replicas=2", "monarch.min_replicas=2", f"monarch.controller_address={address()}")
    options += ("training.steps=120",)  # the host trains on for some seconds after its SIGTERM
    with run_on(*options, "monarch.faults.schedule=['SIGKILL replica 1 rank 0 at step 7']", names=True) as run:
        run.wait_for_step(1, 16)
        name = [event.number for event in run.events(HostsLent) if event.job == "replica1"][-1]
        jobs = cluster.ask("squeue", "--noheader", "--format=%i %j").splitlines()
        cluster.ask("scancel", next(line.split()[0] for line in jobs if mesh_name(name) in line))
        run.wait_for(ReplicaStarted, lambda event: event.attempt == 2)
        run.assert_ended_well(survivors=(0,))
    assert len({event.number for event in run.events(HostsLent)}) == 3
    cluster.wait_until_idle()


@pytest.mark.skipif(shutil.which("apptainer") is None, reason="needs apptainer")
def test_hosts_run_in_a_container_and_the_secret_of_the_setup_is_not_stored(run_on, tmp_path, monkeypatch) -> None:
    """Only the image has the hosts' Python. The rest of it is mounted from this machine."""
    for folder in ("etc", "tmp", "var/tmp", "opt"):
        ((image := tmp_path / "image") / folder).mkdir(parents=True)
    for link in ("bin", "lib", "lib64"):
        (image / link).symlink_to(f"usr/{link}")
    (python := image / "opt/python").write_text(IMAGE_PYTHON.format(python=sys.executable, folder=tmp_path))
    python.chmod(0o755)
    binds = [f"--bind={folder}" for folder in ("/usr", "/etc/passwd", sys.base_prefix, sys.prefix, ROOT, tmp_path)]
    prefix = [shutil.which("apptainer"), "exec", "--no-privs", *binds, str(image)]
    options = (f"monarch.slurm.prefix={prefix}", "monarch.slurm.python=/opt/python")
    options += (
        "monarch.slurm.srun_arguments=['--export=ALL,FROM_SRUN=1']",
        "monarch.slurm.arguments=['--export=NONE']",
    )
    exports = f"export PYTHONPATH={ROOT} OMP_NUM_THREADS=1 SEEN=${{oc.env:TOKEN}}:${{SLURM_JOB_ID}}"
    monkeypatch.setenv("TOKEN", "hf_secret")
    with run_on(*options, f"monarch.slurm.setup='{exports}'", "monarch.num_replicas=1", "training.steps=5") as run:
        assert run.finish() == 0, run.terminal()
    assert (tmp_path / "seen").read_text().split() == [f"hf_secret:{run.events(HostsLent)[0].number}", "1", "image"]
    assert not [path for path in run.folder.rglob("*") if path.is_file() and b"hf_secret" in path.read_bytes()]
