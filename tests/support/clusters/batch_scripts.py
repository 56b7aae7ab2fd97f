"""Runs that a batch script starts on the tests' SLURM."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

from monarch_titan.control.events import HostsLent, ReplicaFailed, Resumed, RunFinished, Step
from monarch_titan.control.folder import requests
from tests.support.clusters.network import SWITCH
from tests.support.clusters.slurm import Cluster
from tests.support.runs.harness import SMALL, TrainingRun
from tests.support.runs.sigterm import assert_read_once
from tests.support.shell_blocks import PAGES, SLURM_GUIDE, write_program


def script_of(job_name: str) -> str:
    """Return a batch script of the guide."""
    (script,) = (block.text for block in PAGES[SLURM_GUIDE] if f"#SBATCH --job-name={job_name} " in block.text)
    return script


def batch_job(
    cluster: Cluster, folder: Path, script: str, flags: list[str], *options: str, **variables: str
) -> TrainingRun:
    """Return a run of a batch script, with more ``flags`` for sbatch and more ``options`` for training.

    It does not start warm, so that SLURM knows its processes.
    """
    (folder / "job.sh").write_text(script)
    (folder / "run.toml").write_text(SMALL.read_text())
    lines = f'test "$1" = train && set -- "$@" {shlex.join(options)}', f'exec {sys.executable} -m monarch_titan "$@"'
    write_program(folder / "monarch-titan", "\n".join(lines))
    sbatch = ["sbatch", "--wait", "--partition=debug", "--output=terminal.txt", *flags, "job.sh"]
    environment = {**variables, **cluster.environment, "PATH": f"{folder}:{os.environ['PATH']}"}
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
