"""A real SLURM that manages device files as GPUs."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Generator

import pytest

from monarch_titan.control.events import HostsLeftOut, HostsLent
from monarch_titan.launch.schedulers.slurm import SlurmScheduler
from monarch_titan.options import schedulers
from tests.support import ROOT
from tests.support.clusters.network import SWITCH
from tests.support.clusters.slurm import MISSING, Cluster, slurm
from tests.support.runs.harness import TrainingRun
from tests.support.runs.on_gpus import job

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slurm,
    pytest.mark.skipif(os.geteuid() != 0 or bool(MISSING), reason=f"needs root and {', '.join(MISSING) or 'all'}"),
]


@pytest.fixture(scope="module")
def started_cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[Cluster]:
    """Two nodes with four GPUs each. The driver of the first node is broken."""
    with slurm(tmp_path_factory.mktemp("cluster") / "slurm", 2, gpus=4) as started:
        started.ask("scontrol", "create", "PartitionName=gpu", "Nodes=ALL")
        (started.folder / "broken-node-0").touch()
        yield started


@pytest.fixture
def cluster(started_cluster: Cluster) -> Generator[Cluster]:
    yield started_cluster
    started_cluster.clear()


@pytest.mark.parametrize("requested", [0, 4])
def test_exclusive_job_can_access_gpus_only_if_it_requests_them(cluster, tmp_path, monkeypatch, requested):
    if not cluster.constrains_devices:
        pytest.skip("needs writable v1 device cgroups")
    monkeypatch.setenv("SLURM_CONF", cluster.environment["SLURM_CONF"])
    monkeypatch.setenv("PATH", f"{cluster.commands()}:{os.environ['PATH']}")
    (tmp_path / "hosts").mkdir()
    count = ["sh", "-c", f"find {cluster.folder}/gpu? -writable | wc -l > {tmp_path}/count"]
    asyncio.run(SlurmScheduler(schedulers.Slurm(), tmp_path, requested).submit("replica0", 1, count))
    cluster.wait_until_idle()
    assert int((tmp_path / "count").read_text()) == requested


def test_documented_example_avoids_a_bad_node_and_gives_each_rank_a_gpu(cluster, gpus, tmp_path):
    example = re.search(
        r"```toml\n(.*?)```", (ROOT / "docs/reference/clusters.md").read_text().partition("## SLURM")[2], re.DOTALL
    )[1]
    (config := tmp_path / "run.toml").write_text(f'extends = "{job(tmp_path)}"\n{example}')
    options = (
        *("monarch.num_replicas=1", "monarch.procs_per_host=2", "training.steps=10"),
        *("monarch.host_check=none", "monarch.recovery.hang_timeout_seconds=180"),  # simulated GPUs vary in speed
    )
    environment = gpus | cluster.environment | {"STAND_IN_GPUS": "0", "CUDA_VISIBLE_DEVICES": ""}
    with TrainingRun(tmp_path, *options, config=config, namespace=SWITCH, environment=environment) as run:
        assert run.finish() == 0, run.terminal()
    (excluded,), (lent,) = run.events(HostsLeftOut), run.events(HostsLent)
    assert excluded.hosts == ["node-0"] and "finds no GPU" in excluded.reason
    assert lent.hosts == ["node-1"] and lent.devices[0].startswith("2 x ")
