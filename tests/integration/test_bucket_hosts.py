"""The hosts of a cluster move a checkpoint's bytes, as counted on their lines to a real server."""

import os
import shutil

import pytest

from monarch_titan.checkpoints.folder.step_files import verified
from monarch_titan.cli.main import main
from monarch_titan.control import events
from tests.support import s3
from tests.support.clusters.gateway import Gateway
from tests.support.clusters.network import SWITCH, address, kill_processes, network
from tests.support.clusters.openssh import over_ssh
from tests.support.in_trainers.hold import HOLD
from tests.support.runs.harness import TrainingRun

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="only root can make namespaces"),
]

URL = "s3://runs/hosts"
SAVING = (f"checkpoint.folder={URL}", "checkpoint.interval=2", "fault_tolerance.sync_steps=2", *HOLD)


@pytest.fixture
def server(tmp_path_factory):
    with s3.serving(tmp_path_factory.mktemp("s3")) as server:
        yield server


def start(folder, names, gateway, *options):
    cluster = *over_ssh(names), f"monarch.num_replicas={len(names)}", f"monarch.min_replicas={len(names)}"
    return TrainingRun(folder, *cluster, *SAVING, *options, namespace=SWITCH, environment=gateway.environment)


def assert_spread(counts):
    shares = {host: count / counts.total() for host, count in counts.items()}
    print({host: f"{share:.2%}" for host, share in shares.items()})
    assert max(shares.values()) < 1 / 3


def test_four_hosts_share_an_upload_and_take_over_from_one_that_is_killed(server, tmp_path):
    for step in (3, 5):
        (tmp_path / f"hold-{step}").touch()
    with network(4) as names, Gateway(server) as gateway, start(tmp_path, names, gateway) as run:
        size = run.wait_for(events.CheckpointUploaded, timeout=400).bytes
        assert_spread(gateway.uploaded)

        victim = address(3)
        gateway.limits[victim] = gateway.uploaded[victim] + size // 10
        (tmp_path / "hold-3").unlink()
        run.wait_until(lambda: gateway.uploaded[victim] >= gateway.limits[victim])
        kill_processes(3)
        run.wait_for(events.CheckpointUploaded, lambda event: event.step == 4)
        assert {os.path.dirname(path) for path in gateway.stored[address()]} == {"/runs/hosts"}, "no file of a step"
        assert run.events(events.UploadFailed) == []

    assert main(["branch", URL, str(tmp_path / "copy")]) == 0
    assert all(verified(tmp_path / f"copy/replica_{replica}/checkpoint/step-4") for replica in range(4))
