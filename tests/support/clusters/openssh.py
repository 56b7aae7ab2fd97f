"""OpenSSH's client and server for the hosts of a :func:`network`.

The client starts the server in the host's namespace as inetd would, so no port is open and no daemon is left.
"""

from __future__ import annotations

import atexit
import functools
import shutil
import subprocess
import tempfile
import zlib
from pathlib import Path

import pytest

from tests.support.clusters.network import PREFIX, power_off, power_on

SSHD = Path("/usr/sbin/sshd")
VARIABLES = "PYTHON* OMP_* TMPDIR XDG_RUNTIME_DIR *_proxy MONARCH_* CUDA_* PATH LD_* NCCL_* STAND_IN_* AWS_*"
"""What a host gets of the controller's environment, as if a user had put it into a profile."""

SERVER = """\
HostKey {folder}/host
AuthorizedKeysFile {folder}/user.pub
PermitRootLogin prohibit-password
StrictModes no
UsePAM no
SetEnv HOME={folder}
AcceptEnv {variables}
"""

CLIENT = """\
ProxyCommand nsenter --net=/run/netns/%h unshare -u -m sh {folder}/host.sh %h
IdentityFile {folder}/user
BatchMode yes
GlobalKnownHostsFile /dev/null
UserKnownHostsFile {folder}/known_hosts
SendEnv {variables}
"""

HOST = """\
test ! -e "{folder}/$1.off" && hostname "$1" && mkdir -p /run/sshd && exec {sshd} -i -f {folder}/sshd_config
"""


@functools.cache
def _folder() -> Path:
    atexit.register(shutil.rmtree, folder := Path(tempfile.mkdtemp(prefix="mt-ssh-")), ignore_errors=True)
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True, timeout=60)
    for name, text in {"sshd_config": SERVER, "ssh_config": CLIENT, "host.sh": HOST}.items():
        (folder / name).write_text(text.format(folder=folder, variables=VARIABLES, sshd=SSHD), encoding="utf-8")
    (folder / "known_hosts").write_text(f"* {(folder / 'host.pub').read_text(encoding='ascii')}", encoding="ascii")
    return folder


def over_ssh(names: list[str], *arguments: str, config: str = "") -> tuple[str, ...]:
    """Return the options of a run on these hosts, with more ``arguments`` and more lines of ``config`` for ssh."""
    if not SSHD.exists():
        pytest.skip("needs openssh-server")
    file = _folder() / f"ssh_config_{zlib.crc32(config.encode())}"
    file.write_text(f"Include {_folder()}/ssh_config\n{config}", encoding="utf-8")
    command = ["ssh", *arguments, "-F", str(file)]
    return "monarch.scheduler=ssh", f"monarch.ssh.names={names}", f"monarch.ssh.ssh={command}"


def crash(host: str) -> None:
    """Switch a host off. Until its repair, ssh to it fails, also in later tests."""
    (_folder() / f"{host}.off").touch()
    power_off(int(host.removeprefix(PREFIX)))


def repair(host: str) -> None:
    power_on(int(host.removeprefix(PREFIX)))
    (_folder() / f"{host}.off").unlink(missing_ok=True)


def on_hosts(names: list[str]) -> tuple[str, ...]:
    """The options of a run on these hosts, without checkpoints."""
    return *over_ssh(names), "checkpoint.enable=false"
