"""A real SLURM for one test: its controller and its nodes have network namespaces and names of their own.

Everything that it needs lies in the test's folder, and all of its daemons end with it.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import stat
import subprocess
import tempfile
import time
from collections.abc import Generator, Sequence
from pathlib import Path

from tests.support.clusters.network import PREFIX, SWITCH, address, ip, network, power_off, power_on

MISSING = [name for name in ("slurmctld", "slurmd", "munged", "ip", "nsenter") if shutil.which(name) is None]
CONTROLLER = "ctl"
DEVICE_CGROUPS = Path("/sys/fs/cgroup/devices")
GPU_MAJOR = 60
"""A device number that Linux reserves for local use, so no driver is behind the GPUs' device files."""

CONFIGURATION = """\
ClusterName=test
SlurmctldHost={controller}({address})
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
SwitchType=switch/none
MpiDefault=none
SchedulerType=sched/backfill
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
ReturnToService=2
SlurmdTimeout=300
MessageTimeout=60
# On a busy machine, replicas may move late.
OverTimeLimit=10
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SlurmdParameters=config_overrides
{nodes}
PartitionName=debug Nodes=ALL Default=YES MaxTime=INFINITE State=UP
PartitionName=small Nodes=node-0 MaxNodes=1 State=UP
"""

DRIVER = """\
#!/bin/sh
# A task prolog in the role of a driver: the stand-in for CUDA has the GPUs whose files the task may access.
count=0
for gpu in $(echo "$SLURM_STEP_GPUS" | tr , ' '); do test -w {folder}/gpu$gpu && count=$((count + 1)); done
if test -e {folder}/broken-$SLURMD_NODENAME; then count=0; echo unset CUDA_VISIBLE_DEVICES; fi
echo export STAND_IN_GPUS=$count
"""


def _inside(namespace: str, name: str, hosts: Path, command: Sequence[str]) -> list[str]:
    """A command on a host of this name, where the names of all hosts are known."""
    as_host = f'hostname {name} && mount --bind {hosts} /etc/hosts && exec "$@"'
    return ["nsenter", f"--net=/run/netns/{namespace}", "unshare", "-u", "-m", "sh", "-c", as_host, "sh", *command]


class Cluster:
    """What a test does to it."""

    def __init__(self, folder: Path, nodes: int) -> None:
        self.folder, self.nodes = folder, nodes
        self.environment = {"SLURM_CONF": str(folder / "slurm.conf")}
        """Variables that SLURM's commands need."""
        self.constrains_devices = False
        self.daemons = contextlib.ExitStack()
        self._crashed: set[str] = set()

    def start(self, command: Sequence[str]) -> None:
        environment = {**os.environ, **self.environment}
        with (self.folder / "daemons.log").open("a") as log:
            daemon = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.daemons.callback(_end, daemon)

    def boot(self, node: str, *flags: str) -> None:
        number = node.removeprefix("node-")
        slurmd = ["slurmd", "-D", "-N", node, *flags]
        self.start(_inside(f"{PREFIX}{number}", f"n{number}", self.folder / "hosts", slurmd))

    def crash(self, node: str) -> None:
        """Switch a node off, and mark it as down, as SLURM does after ``SlurmdTimeout``."""
        self._crashed.add(node)
        power_off(int(node.removeprefix("node-")))
        self.ask("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=Not responding")

    def repair(self, node: str) -> None:
        """Connect a node, and start it again if it has crashed. It then returns to service by itself."""
        power_on(int(node.removeprefix("node-")))
        if node in self._crashed:
            self._crashed.remove(node)
            self.boot(node)

    def on_login_node(self, *command: str) -> list[str]:
        return _inside(SWITCH, CONTROLLER, self.folder / "hosts", command)

    def ask(self, *command: str) -> str:
        """What one of SLURM's commands prints."""
        inside = self.on_login_node(*command)
        environment = {**os.environ, **self.environment}
        return subprocess.run(inside, env=environment, check=True, capture_output=True, text=True, timeout=180).stdout

    def jobs(self) -> list[str]:
        """Those that are queued or run."""
        return self.ask("squeue", "--noheader", "--format=%i").split()

    def running(self) -> list[str]:
        return self.ask("squeue", "--noheader", "--states=RUNNING", "--format=%i").split()

    def clear(self) -> None:
        """Repair all nodes, cancel all jobs and wait until all nodes are idle."""
        for number in range(self.nodes):
            self.repair(f"node-{number}")
        self.ask("scancel", "--user=root")
        self.wait_until_idle()

    def wait_until_idle(self) -> None:
        states = ("sinfo", "--noheader", "--partition=debug", "--Node", "--format=%t")
        wait_until(lambda: not self.jobs() and self.ask(*states).split() == ["idle"] * self.nodes, self.folder)

    def commands(self) -> Path:
        """Return a folder with SLURM's commands for a process outside the cluster's network."""
        (folder := self.folder / "bin").mkdir(exist_ok=True)
        for name in ("sbatch", "squeue", "scancel", "sinfo"):
            inside = _inside(SWITCH, CONTROLLER, self.folder / "hosts", [str(shutil.which(name))])
            (folder / name).write_text(f'#!/bin/sh\nexec {shlex.join(inside)} "$@"\n')
            (folder / name).chmod(0o755)
        return folder


@contextlib.contextmanager
def slurm(folder: Path, nodes: int, gpus: int = 0, size: str = "CPUs=1 RealMemory=4000") -> Generator[Cluster]:
    """Yield an idle cluster with ``gpus`` per node. SLURM's name for the host n0 is node-0, and so on."""
    folder.mkdir()
    cluster = Cluster(folder, nodes)
    names = [f"node-{number}" for number in range(nodes)]
    hostnames = [f"n{number}" for number in range(nodes)]
    places = [address(number) for number in range(nodes)]
    hosts = folder / "hosts"
    known = [("localhost", "127.0.0.1"), (CONTROLLER, address()), *zip(hostnames, places, strict=True)]
    hosts.write_text("".join(f"{place} {name}\n" for name, place in known))
    described = [
        f"NodeName={name} NodeHostname={hostname} NodeAddr={place} {size} State=UNKNOWN"
        + (f" Gres=gpu:{gpus}" if gpus else "")
        for name, hostname, place in zip(names, hostnames, places, strict=True)
    ]
    values = {"controller": CONTROLLER, "address": address(), "folder": folder, "nodes": "\n".join(described)}
    (folder / "slurm.conf").write_text(CONFIGURATION.format(**values))
    if _has_optional_cgroups():
        (folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
    for part in ("state", *names):  # the paths of a node's sockets must be short
        (folder / part).mkdir(parents=True)
    key = folder / "munge.key"
    key.write_bytes(os.urandom(1024))
    key.chmod(0o400)
    own = {name: f"--{name}={folder}/munge.{name}" for name in ("socket", "pid-file", "log-file", "seed-file")}
    with network(nodes), cluster.daemons:
        _add_public_network()
        if gpus:
            cluster.daemons.enter_context(_gpus(cluster, gpus))
        cluster.start(["munged", "--foreground", "--force", f"--key-file={key}", *own.values()])
        wait_until((folder / "munge.socket").exists, folder)
        cluster.start(cluster.on_login_node("slurmctld", "-D", "-c"))
        for name in names:
            cluster.boot(name)
        cluster.wait_until_idle()
        try:
            yield cluster
        finally:
            cluster.clear()


def _has_optional_cgroups() -> bool:
    """Return whether this SLURM is new enough to run without any cgroups, which it then does."""
    return int(re.findall(r"\d+", subprocess.check_output(["slurmd", "-V"], text=True, timeout=60))[0]) >= 24


def _add_public_network() -> None:
    """Give the login node a default route through an address that the nodes cannot reach. It leads nowhere."""
    ip("-n", SWITCH, "link", "add", "public0", "up", "type", "bridge")
    ip("-n", SWITCH, "addr", "add", "198.51.100.7/24", "dev", "public0")
    ip("-n", SWITCH, "route", "add", "default", "dev", "public0")


@contextlib.contextmanager
def _gpus(cluster: Cluster, count: int) -> Generator[None]:
    """Configure device files as GPUs, and constrain access to them if this machine has writable v1 cgroups."""
    folder = cluster.folder
    for index in range(count):
        os.mknod(folder / f"gpu{index}", stat.S_IFCHR | 0o600, os.makedev(GPU_MAJOR, index))
    (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-{count - 1}] Flags=nvidia_gpu_env\n")
    (folder / "driver").write_text(DRIVER.format(folder=folder))
    (folder / "driver").chmod(0o755)
    settings = f"GresTypes=gpu\nTaskProlog={folder}/driver\n"
    with _device_cgroup() as cgroup:
        if cgroup is not None:  # SLURM takes it for the root, and sees no other cgroup
            (folder / "devices").symlink_to(cgroup)
            constraint = f"CgroupPlugin=cgroup/v1\nCgroupMountpoint={folder}\nConstrainDevices=yes\n"
            (folder / "cgroup.conf").write_text(constraint)
            settings += "TaskPlugin=task/cgroup\n"
            cluster.constrains_devices = True
        (folder / "slurm.conf").write_text(settings + (folder / "slurm.conf").read_text())
        yield


@contextlib.contextmanager
def _device_cgroup() -> Generator[Path | None]:
    """Yield a new device cgroup below this process's, or None if that is not possible."""
    own = re.search(r":devices:/(.*)", Path("/proc/self/cgroup").read_text(encoding="utf-8"))
    if _has_optional_cgroups() or own is None or not os.access(DEVICE_CGROUPS / own[1], os.W_OK):
        yield None
        return
    cgroup = Path(tempfile.mkdtemp(prefix=PREFIX, dir=DEVICE_CGROUPS / own[1]))

    def removed() -> bool:
        with contextlib.suppress(OSError):  # a process is still exiting
            for folder, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(folder)
        return not cgroup.exists()

    try:
        yield cgroup
    finally:
        wait_until(removed, cgroup)


def wait_until(condition, folder: Path) -> None:
    """Poll a condition; a failure shows the end of the logs in ``folder``."""
    deadline = time.monotonic() + 180
    while True:
        with contextlib.suppress(subprocess.CalledProcessError):  # it does not answer yet
            if condition():
                return
        assert time.monotonic() < deadline, "".join(log.read_text() for log in folder.glob("*.log"))[-3000:]
        time.sleep(0.1)


def _end(daemon: subprocess.Popen[bytes]) -> None:
    daemon.terminate()
    try:
        daemon.wait(10)
    except subprocess.TimeoutExpired:
        daemon.kill()
        daemon.wait()
