"""The sizes that ``monarch.min_hosts_per_replica`` allows, and the jobs that it is refused for."""

import pytest

from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.errors import ConfigError
from monarch_titan.plugin.sizes import checked_at
from monarch_titan.plugin.start_check import without_starting

pytestmark = pytest.mark.slow

JOB = (
    *("monarch.scheduler=ssh", "monarch.num_replicas=2", "monarch.hosts_per_replica=8", "monarch.procs_per_host=1"),
    *("monarch.min_hosts_per_replica=6", "checkpoint.enable=true"),
)


@pytest.fixture
def checked(tmp_path):
    def checked(*options, recipe="llama3_debug"):
        with without_starting(load(recipe, f"dump_folder={tmp_path}", *JOB, *options)) as start:
            start.check_job()
        return start

    return checked


def test_sizes_are_those_that_the_degrees_divide(checked):
    start = checked("parallelism.tensor_parallel_degree=2")
    assert list(start.sizes.speeds) == [8, 6]
    assert "during a repair, the replicas of 8 hosts may continue with 6" in start.notes
    assert checked_at(start.config, 6).torchtitan.start.step_share == 0.75


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (["monarch.min_hosts_per_replica=5"], "be between 6 and 7"),
        (["monarch.hosts_per_replica=3", "monarch.min_hosts_per_replica=2"], "fewer than 4"),
        (["monarch.scheduler=slurm"], "monarch.extra_hosts = 1 or more"),
        (["monarch.scheduler=kubernetes", "monarch.kubernetes.kueue_queue=a"], "monarch.extra_hosts = 1 or more"),
        (["monarch.scheduler=allocation"], "no host returns here"),
        (["checkpoint.enable=false"], "checkpoints that are saved"),
        (["dataloader.dataset=c4", "monarch.scheduler=slurm"], "extra_hosts = 1 or more.*local_text"),
        (["monarch.num_replicas=1", "fault_tolerance.enable=false"], "fault_tolerance.enable = true"),
        (["parallelism.data_parallel_shard_degree=8"], r"with 7 hosts, parallelism.data_parallel_shard_degree \(8\)"),
    ],
    ids=lambda each: each[0] if isinstance(each, list) else "",
)
def test_job_that_cannot_change_its_size_is_refused(checked, options, line):
    with pytest.raises(ConfigError, match=f"^monarch.min_hosts_per_replica must .*{line}"):
        checked(*options)


@pytest.mark.parametrize(("scheduler", "extra"), [("slurm", 1), ("ssh", 0)])
def test_plan_recommends_extra_hosts_that_the_option_accepts(capsys, scheduler, extra):
    options = f"monarch.scheduler={scheduler}", "monarch.extra_hosts=1", "monarch.min_hosts_per_replica=7"
    assert main(["plan", "llama3_debug", "--gpu", "H200", *JOB, *options]) == 0
    assert f"recommended for this run: monarch.extra_hosts = {extra}" in capsys.readouterr().out
