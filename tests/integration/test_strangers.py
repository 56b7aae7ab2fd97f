"""What other users of a cluster can do with a run."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile

import psutil
import pytest

from monarch_titan.control.events import LighthouseFailed, LighthouseStarted, OuterStep, Quorum, ReplicaFailed
from monarch_titan.upstream import LOOPBACK, TLS
from tests.support.clusters.network import SWITCH, address, network
from tests.support.clusters.openssh import over_ssh
from tests.support.programs import other_user
from tests.support.runs.harness import PATH, TrainingRun, kill
from tests.support.runs.warm import warmed

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

HOSTS = 4
OPTIONS = (
    "monarch.num_replicas=2",
    "monarch.hosts_per_replica=2",
    "monarch.host_check=none",
    "monarch.recovery.copies=0",
    "monarch.recovery.copy_interval=0",  # with a copy, a replica may be back before it needs a peer
    "monarch.recovery.heal_within_window=false",
    "training.steps=100000",
    "dataloader.batch_seconds=0.2",
    "fault_tolerance.sync_steps=5",
)


def listening(namespace, at):
    """Return ``address:port`` for all servers that listen at an address of a namespace."""
    lines = subprocess.check_output(["ip", "netns", "exec", namespace, "ss", "-Hltn"], text=True).splitlines()
    servers = (line.split()[3].rpartition(":") for line in lines)
    return [f"{at}:{port}" for where, _, port in servers if (where == LOOPBACK) == (at == LOOPBACK)]


def tried(namespace, ports, *attempts, **variables):
    """Return port -> the attempts that it has let through, for the ports that have. The default is all attempts."""
    stranger = warmed([sys.executable, "-m", "tests.support.programs.stranger", ",".join(attempts), *ports])
    environment = {**os.environ, "PYTHONPATH": PATH, "RUST_LOG": "error", **variables}
    printed = subprocess.check_output(
        ["nsenter", f"--net=/run/netns/{namespace}", *stranger], env=environment, timeout=180
    )
    return {port: found for port, found in json.loads(printed.splitlines()[-1]).items() if found}


def abstract_sockets_admit_a_stranger(namespace):
    inside = ["ip", "netns", "exec", namespace]
    names = re.findall(r" (@\S+)", subprocess.check_output([*inside, "ss", "-Hlx"], text=True))
    return json.loads(subprocess.check_output([*inside, sys.executable, other_user.__file__, *names], timeout=60))


def is_worker(pid):
    return "monarch_titan.host.monarch_worker" in psutil.Process(pid).cmdline()


@pytest.mark.ci
def test_client_without_the_secret_is_refused_at_every_port(tmp_path):
    with network(HOSTS + 1) as names:
        *hosts, outside = names
        with TrainingRun(tmp_path, *OPTIONS, *over_ssh(hosts), namespace=SWITCH) as run:
            run.wait_for(OuterStep, lambda step: step.committed and step.participants == 2)
            everywhere = {SWITCH: address()} | {name: address(number) for number, name in enumerate(hosts)}
            ports = [port for name, own in everywhere.items() for port in listening(name, own)]
            assert len(ports) > 20
            assert tried(outside, ports) == {}
            # The same attempts succeed with a host's certificate, at Monarch and at each replica's two guards,
            worker = psutil.Process(next(pid for pid in run.processes() if is_worker(pid))).environ()
            assert len(tried(outside, ports, "tls", **{name: worker[name] for name in TLS})) == len(everywhere) + 2 * 2
            # and at TorchFT's servers on their own host.
            host = run.events(LighthouseStarted)[-1].host
            inside = tried(host, listening(host, LOOPBACK), "http", "manager")
            assert {attempt for attempts in inside.values() for attempt in attempts} == {"http", "manager"}
            # Any user of a machine can connect to a socket without a file.
            assert all(abstract_sockets_admit_a_stranger(name) == [False] for name in everywhere)

            kill(run.started(1).pids[1])  # it heals in a quorum, for which each rank asks the peer's manager
            healed = run.wait_for(Quorum, lambda quorum: quorum.healing)
            run.wait_for(OuterStep, lambda step: step.time > healed.time and step.replica == 1 and step.committed)
            assert_colleague_can_watch(run)
    assert len(run.events(ReplicaFailed)) == 1 and not run.events(LighthouseFailed)
    assert run.verdict().healthy


def assert_colleague_can_watch(run):
    """Another user, who can read the folder but write nothing there, and who cannot read the secret."""
    with tempfile.TemporaryDirectory(dir="/tmp") as seen:  # the test's own folders are private
        script = 'mount --bind "$0" "$1"; shift; exec setpriv --reuid=65534 --regid=65534 --clear-groups "$@"'
        colleague = ["unshare", "--mount", "sh", "-ec", script, str(run.folder), seen]
        assert subprocess.run([*colleague, "cat", f"{seen}/hosts.json"], capture_output=True, check=False).returncode
        command = [*colleague, sys.executable, "-m", "monarch_titan"]
        if subprocess.run([*command, "--version"], capture_output=True, check=False).returncode:
            pytest.skip("other users cannot run the Python of the tests")
        with subprocess.Popen([*command, "attach", seen], stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as attach:
            run.process.terminate()
            shown = attach.communicate(timeout=120)[0].decode()
    assert "killed by SIGKILL" in " ".join(shown.split()) and "Traceback" not in shown, shown
