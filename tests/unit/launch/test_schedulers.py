"""What schedulers are told and what their answers mean; the commands are the test's own."""

from __future__ import annotations

import asyncio
import sys

import pytest

from monarch_titan.cli.main import main
from monarch_titan.control.contracts import LaunchError
from monarch_titan.launch import launcher
from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from monarch_titan.launch.contracts import HOST_NAME, CommandFailed, JobEnded, poll_interval
from monarch_titan.launch.schedulers import named_hosts, slurm_commands
from monarch_titan.launch.schedulers import slurm as slurm_module
from monarch_titan.launch.schedulers.slurm import SlurmScheduler
from monarch_titan.launch.schedulers.ssh import SshScheduler
from monarch_titan.options import schedulers
from monarch_titan.options.sections import Monarch
from tests.simulators.histories.clock import VirtualTime, now


@pytest.fixture
def slurm(tmp_path):
    options = schedulers.Slurm(partition="gpu", time="24:00:00", arguments=["--nice"], setup="module load rocm")
    return SlurmScheduler(options, tmp_path)


def test_sbatch_is_told_what_the_file_says_and_nothing_of_the_job_around(slurm, commands, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("SLURM_CONF", "/etc/here")
    monkeypatch.setenv("SBATCH_ACCOUNT", "ours")
    monkeypatch.setenv("SBATCH_MEM_BIND", "local")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    (tmp_path / "hosts").mkdir()
    commands("sbatch", f'echo "$@" > {tmp_path}/asked; env >> {tmp_path}/asked; cat >> {tmp_path}/asked; echo "42;big"')
    assert asyncio.run(slurm.submit("replica1", 2, ["python", "-m", "x y"], exclude=["n3", "n4"])) == "42;big"
    asked = (tmp_path / "asked").read_text()
    options = "--nodes=2 --ntasks-per-node=1 --partition=gpu --time=24:00:00 --exclusive --mem=0"
    assert f"{options} --nice --exclude=n3,n4\n" in asked
    assert "SLURM_JOB_ID" not in asked and "SLURM_CONF=/etc/here" in asked
    assert "SBATCH_ACCOUNT=ours" in asked and "SBATCH_MEM_BIND" not in asked and "CUDA_VISIBLE" not in asked
    assert "#!/bin/bash\nmodule load rocm\n" in asked
    assert asked.endswith("exec srun --kill-on-bad-exit=0 --wait=0 --cpu-bind=none --export=ALL python -m 'x y'\n")


def test_job_that_outlives_its_nodes_has_a_step_for_each(commands, tmp_path):
    (tmp_path / "hosts").mkdir()
    commands("sbatch", f"cat > {tmp_path}/script; echo 42")
    asyncio.run(SlurmScheduler(schedulers.Slurm(), tmp_path, outlives_nodes=True).submit("hosts", 2, ["python"]))
    script = (tmp_path / "script").read_text()
    assert "--nodes=1 --ntasks=1" in script and " python &\n" in script
    assert (tmp_path / "hosts/end_job.sh").is_file()


@pytest.mark.parametrize(
    ("said", "error"),
    [
        ("sbatch: error: Batch job submission failed: Invalid partition name specified", LaunchError),
        ("sbatch: error: Batch job submission failed: Socket timed out on send/recv operation", CommandFailed),
        ("sbatch: error: Unable to contact slurm controller (connect failure)", CommandFailed),
        ("sbatch: error: Required partition not available (inactive or drain)", CommandFailed),
        ("sbatch: error: Slurm backup controller in standby mode", CommandFailed),
        ("sbatch: invalid mail address\nsbatch: error: Zero Bytes were transmitted or received", CommandFailed),
        ("sbatch: error: QOSMaxSubmitJobPerUserLimit\nsbatch: error: Job violates accounting/QOS", CommandFailed),
        ("sbatch: error: QOSMaxWallDurationPerJobLimit\nsbatch: error: Job violates accounting/QOS", LaunchError),
        ("sbatch: error: Requested node configuration is not available", LaunchError),
        ("Try sbatch --help for more information", LaunchError),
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
    [
        ("PENDING|QOSMaxNodePerUserLimit", "QOSMaxNodePerUserLimit"),
        ("PENDING|ReqNodeNotAvail, Reserved", "ReqNodeNotAvail, Reserved"),
        ("PENDING|None", ""),
        ("RUNNING|None", ""),
        ("CONFIGURING|None", ""),
    ],
)
def test_why_a_job_waits(slurm, commands, answer, meant):
    commands("squeue", f"echo '7|{answer}|a'")
    assert asyncio.run(slurm.pending_reason("7")) == meant


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ("echo '7|PENDING|PartitionConfig|a'", LaunchError),
        ("echo '7|CANCELLED|None|a'", JobEnded),
        ("echo '77|RUNNING|None|a'", JobEnded),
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


@pytest.mark.parametrize(
    ("options", "require_gpus", "gres", "requested"),
    [
        ({}, None, ["--gres=gpu:4"], True),
        ({}, False, [], False),
        ({"gres": "gpu:h100:8"}, None, ["--gres=gpu:h100:8"], True),
        ({"gres": "nvme:1"}, None, ["--gres=nvme:1,gpu:4"], True),
        ({"gres": "none"}, None, ["--gres=none"], False),
        ({"arguments": ["--gpus-per-node=8"]}, None, [], True),
        ({"arguments": ["--gres", "gpu:8"]}, None, [], True),
        ({"setup": "#SBATCH -G 8"}, None, [], True),
    ],
)
def test_jobs_request_gpus_exactly_once(commands, tmp_path, options, require_gpus, gres, requested):
    commands("sbatch", 'echo "$@"')
    monarch = Monarch(scheduler="slurm", procs_per_host=4, require_gpus=require_gpus, slurm=schedulers.Slurm(**options))
    slurm = launcher.scheduler(monarch, tmp_path)
    arguments = asyncio.run(slurm.submit("replica0", 1, ["x"])).split()
    assert [each for each in arguments if each.startswith("--gres=")] == gres
    assert slurm.requests_gpus is requested


def test_only_the_default_gpu_request_is_dropped_if_slurm_manages_no_gpus(commands, tmp_path):
    commands("sbatch", 'case "$*" in *--gres*) echo Invalid generic resource >&2; exit 1;; esac; echo 7')
    slurm = SlurmScheduler(schedulers.Slurm(), tmp_path, gpus=4)
    assert asyncio.run(slurm.submit("replica0", 1, ["x"])) == "7" and not slurm.requests_gpus
    with pytest.raises(LaunchError, match="Invalid generic resource"):
        asyncio.run(SlurmScheduler(schedulers.Slurm(gres="gpu:4"), tmp_path, gpus=4).submit("replica0", 1, ["x"]))


def test_bad_nodes_are_added_to_the_users_exclusions(commands, tmp_path):
    commands("sbatch", 'echo "$@"')
    slurm = SlurmScheduler(schedulers.Slurm(arguments=["-x", "n[1-2]"]), tmp_path)
    assert asyncio.run(slurm.submit("replica0", 1, ["x"], ["n7"])).endswith(" --exclude=n[1-2],n7")


def test_job_on_another_cluster_is_polled_and_cancelled_there(slurm, commands, tmp_path, monkeypatch):
    for name in ("SLURM_CLUSTERS", "SQUEUE_PARTITION", "SCANCEL_STATE"):
        monkeypatch.setenv(name, "other")
    on_b = 'test "$1$SLURM_CLUSTERS$SQUEUE_PARTITION$SCANCEL_STATE" = --clusters=b || exit 1; echo "CLUSTER: b"'
    commands("squeue", f'{on_b}; case "$*" in *"--jobs=42 "*) echo 1:00;; *) echo "42|PENDING|Priority|a";; esac')
    commands("scancel", f'{on_b}; echo "$2" > {tmp_path}/cancelled')
    assert asyncio.run(slurm.pending_reason("42;b")) == "Priority"
    assert asyncio.run(slurm.seconds_left("42;b")) == 60
    asyncio.run(slurm.cancel("42;b"))
    assert (tmp_path / "cancelled").read_text() == "42\n"


def test_ten_waiting_jobs_share_two_squeue_calls_a_minute(slurm, monkeypatch):
    jobs, calls = [], []

    async def output_of(program, *_, **__):
        if program == "sbatch":
            jobs.append(str(len(jobs)))
            return jobs[-1]
        calls.append(now())
        listing = "\n".join(f"{job}|PENDING|Priority|a" for job in jobs)
        await asyncio.sleep(1.5)  # other jobs are submitted meanwhile, and are missing from this answer
        return listing

    async def wait(delay):
        await asyncio.sleep(delay)
        job = await slurm.submit("replica0", 1, ["x"])
        while now() < 720:
            assert await slurm.pending_reason(job) == "Priority"
            await asyncio.sleep(poll_interval(now() - delay))

    async def scenario():
        await asyncio.gather(*map(wait, range(10)))

    monkeypatch.setattr(slurm_commands, "output_of", output_of)
    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        runner.run(scenario())
    assert 10 <= sum(time > 120 for time in calls) <= 21


def test_ssh_host_has_its_configured_name_and_appends_to_the_log(tmp_path):
    (tmp_path / "hosts").mkdir()
    (log := tmp_path / "hosts" / "replica0.log").write_text("earlier\n")
    hosts = SshScheduler(schedulers.Ssh(names=["me@10.0.0.7"], ssh=["sh", "-c", 'exec sh -c "$1"']), tmp_path)

    async def scenario():
        assert await hosts.host_addresses() == ["10.0.0.7"]
        job = await hosts.submit("replica0-abc", 1, ["printenv", HOST_NAME])
        async with asyncio.timeout(120):
            while not await hosts.pending_reason(job):
                await asyncio.sleep(0.01)

    with pytest.raises(JobEnded, match="exit code 0"):
        asyncio.run(scenario())
    assert log.read_text() == "earlier\nme@10.0.0.7\n"


def test_machines_of_an_earlier_controller_are_not_free(tmp_path, monkeypatch):
    (tmp_path / "hosts").mkdir()
    ControllerEndpoint(address="a", port=1, token="b", jobs={"replica0": "n0"}).write(tmp_path)
    assert (tmp_path / "hosts.json").stat().st_mode & 0o077 == 0

    async def scenario():
        lent = SshScheduler(schedulers.Ssh(names=["n0", "n1"], ssh=["true"]), tmp_path)
        assert await lent.pending_reason("n0") == ""
        assert await lent.submit("replica1", 1, ["x"]) == "n1"
        with pytest.raises(JobEnded, match="1 hosts are needed, and 0 of"):
            await lent.submit("replica2", 1, ["x"])
        monkeypatch.setattr(named_hosts, "SSH_RECONNECT_SECONDS", 0.0)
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
    assert f"{sys.executable} -m monarch_titan.host.host_agent {tmp_path}/out spare0" in printed
    assert main(common) == 0
    assert capsys.readouterr().out == "Everything would run on this host.\n"
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("options", "default", "runs"),
    [
        ({"partition": "cpu"}, "gpu:4", True),
        ({"partition": "cpu,gpu"}, "(null)", False),
        ({"arguments": ["-p", "gpu"]}, "(null)", False),
        ({"setup": "#SBATCH --partition=cpu"}, "gpu:4", True),
        ({}, "(null)", True),
        ({}, "gpu:4", False),
    ],
)
def test_only_a_partition_without_gpus_trains_on_cpus(commands, tmp_path, options, default, runs):
    commands("sinfo", f"echo 'main* {default}'; echo 'cpu (null)'; echo 'gpu (null)'; echo 'gpu gpu:4'")
    commands("sbatch", f'case "$*" in *gres=gpu*) echo {slurm_module.NO_SUCH_NODES} >&2; exit 1;; esac; echo 7')
    submit = SlurmScheduler(schedulers.Slurm(**options), tmp_path, gpus=8).submit("replica0", 1, ["x"])
    if runs:
        assert asyncio.run(submit) == "7"
    else:
        with pytest.raises(LaunchError, match="require_gpus = false"):
            asyncio.run(submit)
