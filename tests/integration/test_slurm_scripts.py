"""The batch scripts of the manual on a real SLURM: time limits and failed nodes."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from monarch_titan.control.events import (
    HostsLent,
    JobsKept,
    ReplicaFailed,
    Resumed,
    RunFinished,
    Step,
)
from monarch_titan.control.folder import requests
from tests.support import ROOT
from tests.support.clusters.lost_host import THREE_HOSTS, check_lost_hosts
from tests.support.clusters.network import SWITCH
from tests.support.clusters.slurm import MISSING, Cluster, slurm, wait_until
from tests.support.runs.harness import SMALL, TrainingRun
from tests.support.runs.sigterm import ENDLESS, assert_read_once, saved_steps
from tests.support.runs.warm import warmed
from tests.support.shell_blocks import FIRST_JOB, PAGES, write_program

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


def documented_job(cluster: Cluster, folder: Path, page: str, flags: list[str], *options: str) -> TrainingRun:
    """Return a run of a page's batch script, with more ``flags`` for sbatch and more ``options`` for training."""
    (script,) = (block.text for block in PAGES[page] if block.text.startswith("#!"))
    (folder / "job.sh").write_text(script)
    (folder / "run.toml").write_text(SMALL.read_text())
    program = shlex.join(warmed([sys.executable, "-m", "monarch_titan"]))
    lines = f'test "$1" = train && set -- "$@" {shlex.join(options)}', f'exec {program} "$@"'
    write_program(folder / "monarch-titan", "\n".join(lines))
    sbatch = ["sbatch", "--wait", "--partition=debug", "--output=terminal.txt", *flags, "job.sh"]
    environment = {**cluster.environment, "PATH": f"{folder}:{os.environ['PATH']}"}
    return TrainingRun(folder, command=sbatch, namespace=SWITCH, environment=environment)


def continue_after_time_limit(cluster: Cluster, run: TrainingRun) -> None:
    """Let a documented job of two replicas reach its limit, submit it again, and stop the run."""
    for replica in range(2):
        run.wait_for_step(replica, 2)
    (job,) = set(cluster.jobs()) - {event.number for event in run.events(HostsLent)}
    cluster.ask("scontrol", "update", f"JobId={job}", "TimeLimit=30")  # the signal is now due
    run.finish(180)
    (finished,) = run.events(RunFinished)
    assert (finished.status, finished.reason) == ("interrupted", "SIGTERM"), run.terminal()
    last = max(event.step for event in run.events(Step))
    assert len(list(run.folder.glob(f"replica_*/checkpoint/step-{last}/.metadata"))) == 2, run.terminal()
    with run:
        for replica in range(2):
            run.wait_for_step(replica, last + 1)
        requests.ask(run.folder, {"stop": True})
        assert run.left_over(120) == []
        cluster.wait_until_idle()
    assert not (run.folder / "hosts.json").exists()
    assert [(event.step, event.replicas) for event in run.events(Resumed)] == [(last, [0, 1])]
    assert not run.events(ReplicaFailed)
    assert_read_once(run)


def test_time_limit_signal_of_the_documented_script_leaves_a_checkpoint_and_the_jobs(cluster, tmp_path):
    options = "dump_folder=run", "monarch.scheduler=slurm", *ENDLESS
    with documented_job(cluster, tmp_path, FIRST_JOB, ["--cpus-per-task=1", "--mem=0"], *options) as run:
        continue_after_time_limit(cluster, run)
    (kept,) = run.events(JobsKept)
    jobs = [(event.job, event.number) for event in run.events(HostsLent)]
    assert sorted(jobs[:2]) == sorted(jobs[2:])
    assert set(kept.numbers) == {number for _, number in jobs}


def one_allocation(cluster: Cluster, folder: Path, *options: str) -> TrainingRun:
    flags = ["--nodes=3", "--gres=none"]
    return documented_job(cluster, folder, "docs/guide/slurm.md", flags, "monarch.require_gpus=false", *options)


def test_one_allocation_saves_at_its_time_limit_and_the_next_continues(cluster, tmp_path):
    with one_allocation(cluster, tmp_path, *ENDLESS) as run:
        continue_after_time_limit(cluster, run)


def test_one_allocation_saves_and_ends_when_its_first_node_fails(cluster, tmp_path):
    write_program(tmp_path / "sleep", "exec /bin/sleep 1")
    with one_allocation(cluster, tmp_path, *ENDLESS) as run:
        for replica in range(2):
            run.wait_for_step(replica, 3)
        cluster.crash("node-0")
        wait_until(lambda: not cluster.ask("squeue", "--noheader", "--states=RUNNING"), cluster.folder)
        wait_until(lambda: max(saved_steps(run)) >= 3, run.folder)


def test_one_allocation_outlives_a_node_and_the_repaired_one_trains_again(cluster, tmp_path):
    command = re.search(r"`(sbatch .*join.*?)`", (ROOT / "docs/clusters.md").read_text())[1]
    variables = f"PATH={tmp_path}:{os.environ['PATH']}", f"PYTHONPATH={ROOT}", "OMP_NUM_THREADS=1"

    def repair(node):
        cluster.repair(node)
        cluster.ask("env", f"--chdir={tmp_path}", *variables, *shlex.split(command), "--partition=debug", "--gres=none")

    with one_allocation(cluster, tmp_path, *THREE_HOSTS) as run:
        check_lost_hosts(run, cluster.crash, repair, controller="node-0")
        wait_until(lambda: not cluster.jobs(), cluster.folder)
