"""The scheduler ``allocation`` and the notes on idle GPUs. SLURM's commands are the test's own."""

import asyncio
import os

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.config.resolve import resolve
from monarch_titan.launch.schedulers import own_job
from monarch_titan.launch.schedulers.slurm_allocation import SlurmAllocation
from monarch_titan.launch.schedulers.slurm_commands import CONTROLLER_NODE, OWNS_JOB
from monarch_titan.options import schedulers
from tests.support.runs.harness import SMALL

ALLOCATION = "monarch.scheduler=allocation"

JOBS = """\
JobId=71 ArrayJobId=7 ArrayTaskId=1 JobName=run
   JobState=RUNNING BatchFlag=1
   BatchHost=x
     Nodes=x CPU_IDs=0-3 Mem=0 GRES=gpu:1(IDX:0)

JobId=7 ArrayJobId=7 ArrayTaskId=2 JobName=run
   JobState=RUNNING Reason=None
   Requeue=1 Restarts=0 BatchFlag={batch} Reboot=0
   BatchHost=a
   JOB_GRES=gpu:h100:24
     Nodes=a,b CPU_IDs=0-95 Mem=0 GRES=gpu:h100:8(IDX:0-7),nic:2(IDX:0-1),disk(CNT:5)
     Nodes=c CPU_IDs=0-47,50-97 Mem=0 GRES=gpu:h100:4(IDX:0,2,4,6),gpu:h200:4(IDX:1,3,5,7)
"""


@pytest.fixture
def in_job(commands, monkeypatch):
    """Puts this process on the first of three nodes with 8 GPUs each."""

    def in_job(batch=1, **variables):
        hostnames = 'test "$2" = hostnames && { echo "$3" | tr , "\\n"; exit; }'
        commands("scontrol", f"{hostnames}\ncat <<END\n{JOBS.format(batch=batch)}END")
        for name, value in {"SLURM_JOB_ID": "7", "SLURMD_NODENAME": "a", **variables}.items():
            monkeypatch.setenv(name, value)

    own_job._slurm_job.cache_clear()
    yield in_job
    own_job._slurm_job.cache_clear()


def resolved(*options):
    return resolve(load(SMALL, ALLOCATION, *options)).config.monarch


@pytest.mark.parametrize(
    ("options", "ranks"),
    [
        ((), 8),
        (("monarch.hosts_per_replica=3",), 8),
        (("monarch.procs_per_host=1",), 1),
        (("parallelism.tensor_parallel_degree=2",), 8),
        (("parallelism.data_parallel_shard_degree=4", "monarch.hosts_per_replica=2"), 2),
    ],
)
def test_ranks_are_the_jobs_gpus_unless_an_option_says_otherwise(in_job, options, ranks):
    in_job()
    assert resolved(*options).procs_per_host == ranks


def test_program_that_chooses_the_scheduler_gets_the_same_defaults(in_job):
    in_job()
    config = load(SMALL, "parallelism.tensor_parallel_degree=2")
    config.monarch.scheduler = "allocation"
    assert resolve(config).config.monarch.procs_per_host == 8


def test_shell_that_has_outlived_its_job_is_outside_a_job(in_job, commands):
    in_job()
    commands("scontrol", "echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1")
    assert resolved().procs_per_host == 1


def test_dry_run_has_one_srun_for_each_node_with_its_devices_and_container(in_job, tmp_path, capsys):
    in_job()
    options = "monarch.num_replicas=2", "monarch.slurm={prefix:[apptainer,exec,a.sif],python:py,srun_arguments:[-v]}"
    assert main(["train", str(SMALL), f"dump_folder={tmp_path}/run", ALLOCATION, *options, "--dry-run"]) == 0
    lines = [line for line in capsys.readouterr().out.splitlines() if line]
    assert [line.split()[1:3] for line in lines] == [
        [f"--job-name={job}", f"--nodelist={node}"]
        for job, node in zip(("replica0", "replica1", "extra"), "abc", strict=True)
    ]
    assert [word for line in lines for word in line.split() if "--gres" in word] == [
        *["--gres=gpu:8,nic:2"] * 2,
        "--gres=gpu:8",
    ]
    assert all(" -v --nodes=1 --ntasks=1 " in line and " apptainer exec a.sif py -m " in line for line in lines)


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (
            ["monarch.num_replicas=8"],
            "monarch.num_replicas must fit the 3 nodes of job 7 (the first outer step needs 5)",
        ),
        (["monarch.hosts_per_replica=4"], "monarch.hosts_per_replica must fit the 3 nodes of job 7"),
        (["monarch.procs_per_host=16"], "monarch.procs_per_host must be at most 8, the GPUs per node of job 7"),
        (None, 'monarch.scheduler must be "slurm" outside a running SLURM job'),
    ],
)
def test_job_that_cannot_hold_the_run_is_one_line(in_job, tmp_path, capsys, options, line):
    if options:
        in_job()
    assert main(["train", str(SMALL), f"dump_folder={tmp_path}/run", ALLOCATION, *(options or ())]) == 2
    assert line in capsys.readouterr().err


@pytest.mark.parametrize(
    ("batch", "variables", "expected"),
    [
        (1, {"SLURM_TASK_PID": str(os.getpid())}, {OWNS_JOB, CONTROLLER_NODE}),
        (1, {"SLURM_TASK_PID": "1", "SLURM_STEP_ID": "-5"}, {CONTROLLER_NODE}),
        (1, {"SLURM_TASK_PID": str(os.getpid()), "SLURM_STEP_ID": "0"}, set()),
        (1, {"SLURM_TASK_PID": str(os.getpid()), "SLURMD_NODENAME": "b"}, set()),
        (0, {"SLURM_TASK_PID": str(os.getpid())}, set()),
    ],
    ids=["exec", "a longer script", "a step in a batch job", "a step on another node", "salloc"],
)
def test_agents_may_end_only_a_batch_job_of_their_run(in_job, commands, tmp_path, batch, variables, expected):
    in_job(batch, SLURM_NTASKS_PER_GPU="1", **variables)
    commands("srun", f"env > {tmp_path}/env")
    (tmp_path / "hosts").mkdir()

    async def start():
        nodes = SlurmAllocation(schedulers.Slurm(), tmp_path, own_job.slurm_job())
        await nodes.cancel(await nodes.submit("replica0-1", 1, ["python"]))

    asyncio.run(start())
    names = {line.partition("=")[0] for line in (tmp_path / "env").read_text().splitlines()}
    assert names & {OWNS_JOB, CONTROLLER_NODE, "SLURM_NTASKS_PER_GPU", "SLURM_JOB_ID"} == expected | {"SLURM_JOB_ID"}
