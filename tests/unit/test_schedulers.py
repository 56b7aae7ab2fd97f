"""What schedulers are told and what their answers mean; the commands are the test's own."""

from __future__ import annotations

import asyncio
import os
import sys

import pytest

from monarch_titan.cli import main
from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch import ssh
from monarch_titan.launch.agent_connection import ControllerEndpoint
from monarch_titan.launch.contracts import CommandFailed, JobEnded
from monarch_titan.launch.slurm import Slurm
from monarch_titan.launch.ssh import Ssh
from monarch_titan.options import schedulers


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Puts a shell script in the place of a command."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def commands(name, script):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    return commands


@pytest.fixture
def slurm(tmp_path):
    options = schedulers.Slurm(partition="gpu", time="24:00:00", arguments=["--nice"], setup="module load rocm")
    return Slurm(options, tmp_path / "%x.log")


def test_sbatch_is_told_what_the_file_says_and_nothing_of_the_job_around(slurm, commands, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("SLURM_CONF", "/etc/here")
    commands("sbatch", f'echo "$@" > {tmp_path}/asked; env >> {tmp_path}/asked; cat >> {tmp_path}/asked; echo "42;big"')
    assert asyncio.run(slurm.submit("replica1", 2, ["python", "-m", "x y"], exclude=["n3", "n4"])) == "42"
    asked = (tmp_path / "asked").read_text()
    options = "--nodes=2 --ntasks-per-node=1 --partition=gpu --time=24:00:00 --exclusive --mem=0"
    assert f"{options} --exclude=n3,n4 --nice\n" in asked
    assert "SLURM_JOB_ID" not in asked and "SLURM_CONF=/etc/here" in asked
    assert asked.endswith(
        "#!/bin/bash\nmodule load rocm\nexec srun --kill-on-bad-exit=0 --cpu-bind=none python -m 'x y'\n"
    )


@pytest.mark.parametrize(
    ("said", "error"),
    [
        ("sbatch: error: Batch job submission failed: Invalid partition name specified", LaunchError),
        ("sbatch: error: Batch job submission failed: Socket timed out on send/recv operation", CommandFailed),
        ("sbatch: error: Unable to contact slurm controller (connect failure)", CommandFailed),
    ],
)
def test_what_is_wrong_for_ever_is_told_from_what_may_go_later(slurm, commands, said, error):
    commands("sbatch", f'echo "{said}" >&2; exit 1')
    with pytest.raises(error, match=said.rpartition(": ")[2].replace("(", r"\(").replace(")", r"\)")):
        asyncio.run(slurm.submit("replica1", 1, ["x"]))


def test_machine_without_slurm_is_one_line(slurm, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(LaunchError, match="command sbatch was not found on this host"):
        asyncio.run(slurm.submit("replica1", 1, ["x"]))


@pytest.mark.parametrize(
    ("answer", "meant"),
    [("PENDING Priority", "Priority"), ("PENDING None", ""), ("RUNNING None", ""), ("CONFIGURING None", "")],
)
def test_why_a_job_waits(slurm, commands, answer, meant):
    commands("squeue", f"echo '{answer}'")
    assert asyncio.run(slurm.pending_reason("7")) == meant


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ("echo 'PENDING PartitionConfig'", LaunchError),
        ("echo 'CANCELLED None'", JobEnded),
        ("echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1", JobEnded),
        ("echo 'slurm_load_jobs error: Unable to contact slurm controller' >&2; exit 1", CommandFailed),
    ],
)
def test_a_job_that_will_not_come(slurm, commands, answer, error):
    commands("squeue", answer)
    with pytest.raises(error):
        asyncio.run(slurm.pending_reason("7"))


@pytest.mark.parametrize(
    ("left", "seconds"), [("1-02:03:04", 93_784), ("59:30", 3570), ("0:05", 5), ("UNLIMITED", None), ("INVALID", None)]
)
def test_time_that_is_left(slurm, commands, left, seconds):
    commands("squeue", f"echo {left}")
    assert asyncio.run(slurm.seconds_left("7")) == seconds


def test_machines_of_an_earlier_controller_are_not_free(tmp_path, monkeypatch):
    (tmp_path / "hosts").mkdir()
    ControllerEndpoint(address="a", port=1, token="b", jobs={"replica0": "n0"}).write(tmp_path)
    assert (tmp_path / "hosts.json").stat().st_mode & 0o077 == 0

    async def scenario():
        lent = Ssh(schedulers.Ssh(names=["n0", "n1"], ssh=["true"]), tmp_path)
        assert await lent.pending_reason("n0") == ""
        assert await lent.submit("replica1", 1, ["x"]) == "n1"
        with pytest.raises(JobEnded, match="1 hosts are needed, and 0 of"):
            await lent.submit("replica2", 1, ["x"])
        monkeypatch.setattr(ssh, "SSH_RECONNECT_SECONDS", 0.0)
        with pytest.raises(JobEnded, match="n0 did not reconnect"):
            await lent.pending_reason("n0")
        await lent.cancel("n0")
        assert await lent.submit("replica0", 1, ["x"]) == "n0"

    asyncio.run(scenario())


def test_dry_run_prints_what_would_be_submitted(tmp_path, capsys):
    file = tmp_path / "run.toml"
    file.write_text('[torchtitan]\nmodule = "monarch_titan"\nconfig = "llama3_debug_diloco"\n')
    common = ["train", str(file), "--dry-run", f"dump_folder={tmp_path}/out"]
    assert main([*common, "monarch.scheduler=slurm", "monarch.num_replicas=2", "monarch.spares=1"]) == 0
    printed = capsys.readouterr().out
    assert printed.count("sbatch ") == 3
    assert f"{sys.executable} -m monarch_titan.actors.host_agent {tmp_path}/out spare0" in printed
    assert main(common) == 0
    assert capsys.readouterr().out == "Everything would run on this host.\n"
    assert not (tmp_path / "out").exists()
