"""Replicas on machines without a scheduler: reached by a command such as ssh, or joined by one typed there."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control.events import HostsAwaited, ReplicaStarted
from tests.support import ROOT
from tests.support.clusters.contract import VARIABLE, Site, check_contract
from tests.support.clusters.lost_host import THREE_HOSTS, check_lost_hosts
from tests.support.clusters.network import PREFIX, SWITCH, address, network
from tests.support.clusters.openssh import crash, over_ssh, repair
from tests.support.runs.harness import PEER_WAITS, TrainingRun, kill
from tests.support.runs.warm import warmed

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

TWO = (
    "monarch.scheduler=ssh",
    "monarch.num_replicas=2",
    PEER_WAITS,
    "fault_tolerance.sync_steps=5",
    "training.steps=20",
)


def test_trainers_save_and_stop_when_the_controller_dies(tmp_path: Path) -> None:
    hosts = over_ssh([f"{PREFIX}0"])
    options = (*hosts, "monarch.num_replicas=1", "training.steps=100000", "dataloader.batch_seconds=0.3")
    with network(1), TrainingRun(tmp_path, *options, namespace=SWITCH) as run:
        run.wait_for_step(0, 2)
        started = run.started(0)
        kill(run.process.pid)
        deadline = time.monotonic() + 120
        while left := {started.actor_pid, *started.pids.values()} & set(run.processes()):
            assert time.monotonic() < deadline, left
            time.sleep(0.1)
        assert any(_is_host_program(pid, "replica0") for pid in run.processes()), "it waits for a new controller"
        assert RunFolder(run.folder).steps()[-1] > 2


@pytest.mark.ci
def test_contract(tmp_path):
    with network(3) as names:
        options = *over_ssh(names), f"monarch.controller_address={address()}"
        site = Site(options=options, hosts=2, names=tuple(names))
        check_contract(tmp_path, site, namespace=SWITCH, environment={VARIABLE: "set"})


def test_extra_host_replaces_a_lost_one_and_the_repaired_one_trains_again(tmp_path):
    with network(3) as names, TrainingRun(tmp_path, *THREE_HOSTS, *over_ssh(names), namespace=SWITCH) as run:
        try:
            check_lost_hosts(run, crash, repair)
        finally:
            for name in names:
                repair(name)


def certificates(folder: Path) -> dict[str, Path]:
    """An authority, and a certificate from it for all addresses of the test's network."""
    ca, cert = (["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={name}"] for name in "ab")
    files = {name: folder / f"{name}.pem" for name in ("ca", "ca_key", "cert", "key")}
    signed = ["-CA", files["ca"], "-CAkey", files["ca_key"], "-addext", "basicConstraints=critical,CA:FALSE"]
    names = ",".join(f"IP:{address(number)}" for number in (None, 0, 1))
    for command in (
        [*ca, "-keyout", files["ca_key"], "-out", files["ca"]],
        [*cert, *signed, "-addext", f"subjectAltName={names}", "-keyout", files["key"], "-out", files["cert"]],
    ):
        subprocess.run(command, check=True, capture_output=True)
    return {name: files[name] for name in ("cert", "key", "ca")}


def test_machines_join_by_the_command_that_the_run_tells(tmp_path: Path) -> None:
    """And take encrypted orders from those only who have a certificate of the run's."""
    tls = certificates(tmp_path)
    options = (*TWO, *(f"monarch.tls.{name}={file}" for name, file in tls.items()))
    with network(2) as names, TrainingRun(tmp_path, *options, namespace=SWITCH) as run:
        told = run.wait_for(HostsAwaited).reason
        assert told == f"run on another host: monarch-titan join {run.folder}"
        command = warmed([sys.executable, "-m", "monarch_titan", "join", str(run.folder)])
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
        joined = [
            subprocess.Popen(["nsenter", f"--net=/run/netns/{name}", *command], env=environment, cwd=tmp_path)
            for name in names
        ]
        run.wait_for(ReplicaStarted)
        commands = [Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8") for pid in run.processes()]
        worker = next(found[1] for text in commands if (found := re.search(r"tls://([\d.:]+)", text)))
        stranger = ["openssl", "s_client", "-ign_eof", "-connect", worker, "-CAfile", str(tls["ca"])]
        asked = subprocess.run(
            ["nsenter", f"--net=/run/netns/{SWITCH}", *stranger],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=30, check=False,
        )  # fmt: skip
        assert "certificate required" in asked.stderr
        assert run.finish() == 0, run.terminal()
        assert [process.wait(30) for process in joined] == [0, 0]
        assert run.left_over() == []
        assert run.verdict().healthy


def _is_host_program(pid: int, job: str) -> bool:
    words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    return b"monarch_titan.host.host_agent" in words and any(word.startswith(job.encode()) for word in words)
