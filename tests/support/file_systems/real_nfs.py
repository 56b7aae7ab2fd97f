"""Linux's own NFS client and server, in a virtual machine that QEMU emulates without a network device.

User-mode Linux 6.1 is no alternative: it panics on some processors, with "ptrace set fp regs failed".
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support import ROOT

MOUNTS = "MONARCH_TITAN_NFS_MOUNTS"
"""Variable that is set in the guest, to the folder that holds the mounts ``a`` and ``b``."""

KERNEL = ROOT / "build/programs/linux"

NEEDED = {
    "/usr/bin/qemu-system-x86_64": "qemu-system-x86",
    KERNEL / ".ready": "the kernel that make programs unpacks",
    "/usr/share/doc/busybox-static": "busybox-static",
    "/usr/sbin/rpc.nfsd": "nfs-kernel-server",
}
MODULES = ("virtio_pci", "9pnet_virtio", "9p", "nfsd", "nfsv4")

TIMED_OUT = 124
NO_RESULT = 125


def pytest_on_nfs(arguments, tmp_path, seconds):
    """Run pytest in the guest, where the fixture ``mounts`` is real. Return its exit code and its output.

    No conftest.py is loaded, and no plugin but pytest-timeout: their imports take minutes in the guest.
    """
    options = ["--noconftest", "-p", "no:cacheprovider", "-p", "pytest_timeout"]
    return run_on_nfs([sys.executable, "-m", "pytest", *options, *arguments], tmp_path, seconds)


def run_on_nfs(command, tmp_path, seconds):
    """Run a command in the guest, in the repository. Return its exit code and its output.

    If the command does not end, the code is TIMED_OUT or NO_RESULT, and the output includes the guest's console.
    """
    for path, package in NEEDED.items():
        if not os.path.exists(path):
            pytest.skip(f"needs {package}")
    folder = Path(tempfile.mkdtemp(prefix="guest", dir=tmp_path)).resolve()
    (folder / "command").write_text(_script(command))
    (folder / "output").touch()
    _pack_first_files(folder)
    ended = _boot(folder, seconds)
    output = (folder / "output").read_text(errors="replace")
    if (folder / "code").exists():
        return int((folder / "code").read_text()), output
    console = (folder / "console").read_text(errors="replace")
    if ended:
        return NO_RESULT, f"{output}\nThe guest ended without a result. Its console:\n{console}"
    return TIMED_OUT, f"{output}\nThe guest was ended after {seconds} s. Its console:\n{console}"


def _kernel():
    return next(KERNEL.glob("boot/vmlinuz-*"))


def _script(command):
    variables = {
        MOUNTS: "/run",
        "PATH": os.environ["PATH"],
        "HOME": "/run/tmp",
        "TMPDIR": "/run/tmp",
        "LANG": "C.UTF-8",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    words = ["env", *(f"{name}={value}" for name, value in variables.items()), *map(str, command)]
    return f"cd {shlex.quote(str(ROOT))} && exec {shlex.join(words)}\n"


def _pack_first_files(folder):
    """Write the archive that the kernel starts from: guest.sh, BusyBox, and the modules in the order of loading."""
    version = _kernel().name.removeprefix("vmlinuz-")
    command = ["/sbin/modprobe", "--dirname", KERNEL, "--set-version", version, "--show-depends", "--all", *MODULES]
    lines = subprocess.check_output(command, text=True, timeout=30).splitlines()
    modules = dict.fromkeys(line.split()[1] for line in lines if line.startswith("insmod"))
    files = {f"modules/{number:02}.ko": module for number, module in enumerate(modules)}
    files |= {"init": Path(__file__).with_name("guest.sh"), "busybox": "/bin/busybox"}
    with tempfile.TemporaryDirectory(dir=folder) as tree:
        Path(tree, "modules").mkdir()
        Path(tree, "machine").mkdir()
        for name, source in files.items():
            shutil.copy(source, Path(tree, name))
        names = "\n".join(["modules", "machine", *files]).encode()
        command = ["/bin/busybox", "cpio", "-o", "-H", "newc", "-F", folder / "initrd"]
        subprocess.run(command, input=names, cwd=tree, capture_output=True, timeout=30, check=True)


def _boot(folder, seconds):
    """Run the guest, and return whether it has ended in time."""
    command = [
        *("setpriv", "--pdeathsig", "KILL"),  # ends the guest even if this process is killed
        *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", "3G", "-no-reboot"),
        *("-nodefaults", "-nic", "none", "-display", "none", "-serial", "stdio"),
        *("-kernel", _kernel(), "-initrd", "initrd"),
        *("-append", "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests tsc=reliable"),
        *("-virtfs", "local,path=/,mount_tag=machine,security_model=none,multidevs=remap,readonly=on"),
        *("-virtfs", "local,path=.,mount_tag=test,security_model=none"),
    ]
    with (folder / "console").open("wb") as console:
        try:
            subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                cwd=folder,
                timeout=seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return False
    return True
