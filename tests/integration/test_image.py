"""The AMD guide's commands under a real SLURM, with this package only in an apptainer image."""

import os
import re
import shutil
import subprocess
import sysconfig

import pytest

from monarch_titan.control.events import HostsLent, Resumed, RunFinished
from monarch_titan.control.folder import requests
from tests.support import ROOT
from tests.support.clusters.slurm import MISSING, slurm
from tests.support.runs.harness import TrainingRun
from tests.support.shell_blocks import shell_blocks

LACKING = [*MISSING, *(name for name in ("apptainer", "debootstrap") if shutil.which(name) is None)]

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slurm,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0 or bool(LACKING), reason=f"needs root and {', '.join(LACKING) or 'all'}"),
]

LIBRARIES = "g++,libbz2-1.0,libffi8,libibverbs1,liblzma5,libsqlite3-0,libssl3t64,libuuid1"
COMMAND = '#!/bin/sh\nexec python -m monarch_titan "$@"\n'
AS_A_USER = '#!/bin/sh\nshift\nexec {} exec --no-privs --no-home "$@"\n'
"""Without root's privileges, and without a home that may have this machine's Python."""
SHORT = "dump_folder=run", "training.seq_len=32", "training.local_batch_size=1", "fault_tolerance.sync_steps=5"
SHORT += ("monarch.require_gpus=false", "monarch.recovery.hang_timeout_seconds=180", "training.steps=100000")


def build_image(image):
    """Make another Linux than this machine's, without SLURM, with this environment's interpreter and packages."""
    system = image.with_name("debian")
    debootstrap = ["debootstrap", "--variant=minbase", f"--include={LIBRARIES}", "trixie", system]
    subprocess.run(debootstrap, check=True, capture_output=True, timeout=900)
    subprocess.run(["apptainer", "build", "--sandbox", image, system], check=True, capture_output=True, timeout=900)
    local = image / "usr/local"
    library = local / "lib" / os.path.basename(sysconfig.get_path("stdlib"))
    prefix = sysconfig.get_config_var("installed_base")
    shutil.copytree(
        f"{prefix}/lib",
        local / "lib",
        symlinks=True,
        ignore=shutil.ignore_patterns("site-packages"),
        dirs_exist_ok=True,
    )
    shutil.copy(f"{prefix}/bin/python3", local / "bin/python")
    subprocess.run(["cp", "--archive", "--link", sysconfig.get_path("purelib"), library], check=True)
    for finder in library.glob("site-packages/__editable__*"):
        finder.unlink()
    shutil.copytree(ROOT / "monarch_titan", library / "site-packages/monarch_titan")
    (local / "bin/monarch-titan").write_text(COMMAND)
    (local / "bin/monarch-titan").chmod(0o755)
    subprocess.run(["ldconfig", "-r", image], check=True)


def test_guide_trains_heals_and_resumes(tmp_path):
    blocks = shell_blocks((ROOT / "docs/guide/amd.md").read_text())
    copy, check, train = next(each for each in blocks if "recipes copy" in each.text).commands()
    build_image(tmp_path / "ours.sif")
    shutil.copy(ROOT / "docs/in_image.sh", tmp_path)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/apptainer").write_text(AS_A_USER.format(shutil.which("apptainer")))
    (tmp_path / "bin/apptainer").chmod(0o755)
    with slurm(tmp_path / "slurm", 3) as cluster:

        def typed(*words):
            environment = cluster.environment | {
                "PYTHONPATH": "",
                "LD_PRELOAD": "",
                "PATH": f"{tmp_path}/bin:{os.environ['PATH']}",
            }
            return TrainingRun(tmp_path, command=cluster.on_login_node(*words), warm=False, environment=environment)

        for words in (copy, [*check, *SHORT]):
            with typed(*words) as command:
                assert command.finish(150) == 0, command.terminal()

        (tmp_path / "old/torchft-0.1.0.dist-info").mkdir(parents=True)
        (tmp_path / "old/torchft-0.1.0.dist-info/METADATA").write_text("Name: torchft\nVersion: 0.1.0\n")
        with typed(*check, *SHORT, f"monarch.slurm.setup='export PYTHONPATH={tmp_path}/old'") as command:
            assert command.finish(150) == 1
        assert "it has torchft 0.1.0" in command.terminal() and not re.search("replica1", command.terminal())

        with typed(*train, *SHORT) as run:
            run.wait_for_step(1, 10)
            run.kill_and_await_return(1)
            requests.ask(run.folder, {"stop": True})
            stopped = run.wait_for(RunFinished)
        assert len(run.events(HostsLent)) >= 2
        cluster.wait_until_idle()
        with typed(*train, *SHORT) as run:
            resumed = run.wait_for(Resumed)
            run.wait_for_step(0, resumed.step + 10)
        assert resumed.step >= 10 and resumed.time > stopped.time
