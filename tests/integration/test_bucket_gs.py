"""``gs://`` with its real client, against an emulator on loopback."""

import shutil
import socket

import fsspec.config
import pytest

from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.cli.main import main
from monarch_titan.control import events
from tests.support.buckets import steps_in
from tests.support.in_trainers.hold import HOLD
from tests.support.runs.harness import TrainingRun

pytestmark = pytest.mark.integration

URL = "gs://runs/a"


@pytest.fixture
def bucket(monkeypatch):
    from gcp_storage_emulator.server import create_server

    with socket.create_server(("127.0.0.1", 0)) as free:
        host, port = free.getsockname()
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", f"http://{host}:{port}")
    monkeypatch.setenv("no_proxy", host)
    monkeypatch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")  # the emulator lacks that service
    # The client must not search for credentials.
    monkeypatch.setenv("NO_GCE_CHECK", "true")
    monkeypatch.setenv("FSSPEC_GS_TOKEN", "anon")
    monkeypatch.setitem(fsspec.config.conf, "gs", {"token": "anon"})
    server = create_server(host, port, in_memory=True, default_bucket="runs")
    server.start()
    yield Bucket(URL)
    server.stop()


def test_run_continues_from_the_bucket_with_the_losses_of_its_folder(bucket, tmp_path):
    def train(first_step, steps, *options):
        holds = {step: tmp_path / f"hold-{step + 1}" for step in range(first_step + 2, steps, 2)}
        for hold in holds.values():
            hold.touch()
        saving = "checkpoint.enable=true", "checkpoint.interval=2", "checkpoint.keep_latest_k=2"
        short = "monarch.num_replicas=1", "fault_tolerance.sync_steps=2", "lr_scheduler.total_steps=10"
        options = *options, *HOLD, f"training.steps={steps}"
        # fsspec reads its variables when it is imported
        with TrainingRun(tmp_path, f"checkpoint.folder={URL}", *saving, *short, *options, warm=False) as run:
            for step, hold in holds.items():
                run.wait_for(events.CheckpointUploaded, lambda event, step=step: event.step == step)
                hold.unlink()
            assert run.finish() == 0, run.terminal()
            assert run.events(events.UploadFailed) == run.events(events.BucketNotFreed) == []
        return {event.step: event.loss for event in run.events(events.Step)}

    first = train(0, 4)
    assert steps_in(bucket) == [4, 2]
    shutil.rmtree(tmp_path / "run")
    second = train(2, 8, "checkpoint.load_step=2")
    assert [second.get(step) for step in (2, 3, 4)] == [None, first[3], first[4]]
    assert steps_in(bucket) == [8, 6, 2], "an empty folder with load_step deletes only its own steps"
    assert main(["export", URL, "-o", str(tmp_path / "model")]) == 0
