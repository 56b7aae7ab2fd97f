"""Checkpoints in a bucket, on a real server: two real runs, and step folders without training."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import time

import psutil
import pytest
import torch
from safetensors.torch import load_file

from monarch_titan.checkpoints.bucket import objects, owner, run_bucket, transfers
from monarch_titan.checkpoints.bucket.download import download_weights
from monarch_titan.checkpoints.bucket.layout import read_history
from monarch_titan.checkpoints.bucket.mover import move_share
from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import RankManifest, verified
from monarch_titan.cli.main import main
from monarch_titan.config.loader import load
from monarch_titan.control import events
from monarch_titan.errors import ConfigError
from monarch_titan.plugin.prepare import prepare
from monarch_titan.runtime import tasks
from monarch_titan.titan import installed
from tests.support import s3
from tests.support.buckets import Folder
from tests.support.runs.harness import SMALL, TrainingRun, load_checkpoint

pytestmark = pytest.mark.integration

MIB = 2**20
SHARE, OWN = "__0_share0.distcp", "__0_0.distcp"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with s3.serving(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def url(server, request):
    return f"s3://{s3.BUCKET}/{request.node.name}"


def save(run, step, *, replicas=(0, 1), shares=1, size=1000, **seal):
    """Seal a step of two replicas: a file for each, and shares with hard links."""
    parts = [RunFolder(run).step_dir(replica, step) for replica in replicas]
    names = [f"__0_share{share}.distcp" for share in range(shares)]
    for part in parts:
        part.mkdir(parents=True)
        (part / OWN).write_bytes(os.urandom(100))
        for name in names:
            if part == parts[0]:
                (part / name).write_bytes(os.urandom(8))
                os.truncate(part / name, size)
            else:
                (part / name).hardlink_to(parts[0] / name)
        usual = {"rank": 0, "ranks": 1, "replicas": 2, "members": 2, "outer_step": step, "state": "a", "batches": step}
        RankManifest(**usual | seal).with_files(part, [OWN, *names]).write(part)
    return parts[0]


def test_run_outlasts_the_server_and_continues_without_its_folder(server, url, tmp_path, capsys):
    """The first run is not interrupted. The second has only the bucket, where the last step is damaged."""
    options = ("monarch.num_replicas=2", "monarch.min_replicas=2", f"checkpoint.folder={url}", "checkpoint.interval=10")
    options += ("dataloader.batch_seconds=0.05",)
    with TrainingRun(tmp_path, *options) as run:
        run.wait_for(events.ReplicaStarted)
        large = save(run.folder, 5, size=64 * MIB, start=run.events(events.RunStarted)[0].start_id)
        (large / "KEEP").touch()  # its upload takes long enough to be hit
        run.wait_until(lambda: bool(server.files.list_multipart_uploads(s3.BUCKET)))
        server.kill()
        try:
            run.wait_for(events.UploadFailed)
            run.wait_for(events.UploadAwaited)  # training has ended
            assert 5 not in [event.step for event in run.events(events.CheckpointUploaded)]
            os.kill(run.process.pid, signal.SIGTERM)  # the wait outlasts it
            (run.folder / "replica_0/checkpoint/step-20/KEEP").touch()  # or it would be skipped
        finally:
            server.start()
        assert run.finish() == 0, run.terminal()
        assert run.left_over() == []
        assert len(run.events(events.UploadFailed)) == len(run.events(events.UploadsRecovered)) == 1
        told = " ".join(run.terminal().split())
        assert "checkpoints are not reaching" in told and f"checkpoints reach {url} again" in told
        losses = {(event.replica, event.step): event.loss for event in run.events(events.Step) if event.step > 20}
    assert verified(download_weights(url, 5, tmp_path / "download", print)[0])
    assert not any(s3.SECRET.encode() in path.read_bytes() for path in run.folder.rglob("*") if path.is_file())

    shutil.rmtree(run.folder)
    server.damage(url, 30, SHARE)
    with TrainingRun(tmp_path, *options) as run:
        assert run.finish() == 0, run.terminal()
        _, resumed = run.events(events.Resumed)
        assert (resumed.step, resumed.replicas) == (20, [0, 1])
        assert f"{SHARE} is missing or damaged in" in " ".join(run.terminal().split())
        assert {(event.replica, event.step): event.loss for event in run.events(events.Step)} == losses != {}
    assert server.steps(url).count(30) == 2, "the damaged one stays"
    assert (run.folder / "replica_1/checkpoint/step-20" / SHARE).samefile(
        run.folder / "replica_0/checkpoint/step-20" / SHARE
    )

    last = run.folder / "replica_0/checkpoint/step-30"
    expected = load_checkpoint(last)["norm.weight"]
    shutil.rmtree(run.folder)
    assert main(["export", url, "-o", str(tmp_path / "out/model")]) == 0, capsys.readouterr().err
    assert torch.equal(load_file(*tmp_path.glob("out/model/*.safetensors"))["model.norm.weight"], expected)
    assert os.listdir(tmp_path / "out") == ["model"]
    assert main(["export", url, "--step", "7", "-o", str(tmp_path / "none")]) == 2
    assert "must have a whole checkpoint of step 7" in capsys.readouterr().err


@pytest.fixture
def folders(url, tmp_path):
    """Two folders with the same URL, whose transfers run in real processes."""
    both = [Folder(tmp_path / name, Bucket(url)) for name in "ab"]
    for folder in both:
        folder.hosts = []
    yield both
    for folder in both:
        folder.stop()


def test_cut_upload_is_no_checkpoint_and_is_completed_later(server, url, folders, monkeypatch):
    def fail_after_one_block():
        blocks.append(None)
        if len(blocks) > 1:
            raise OSError("cut")

    async def cut(share):
        return move_share(share, fail_after_one_block)

    first, second = folders
    first.start()
    save(first.path, 10, size=9 * MIB, start=first.saved.start)
    blocks = []
    with monkeypatch.context() as patch, pytest.raises(OSError, match="cut"):
        patch.setattr(objects, "TRANSFERS", 1)
        patch.setattr(transfers, "run_mover", cut)
        first.upload()
    assert server.steps(url) == [] and all(size < MIB for size in server.files.du(url, total=False).values())
    first.start()
    first.upload()
    assert 9 * MIB < server.files.du(url) < 10 * MIB, "the share is stored once"
    first.stop()
    assert second.start().step == 10
    assert second.files(10) == first.files(10)


def test_file_that_has_changed_on_disk_is_not_uploaded(server, url, folders):
    folder = folders[0]
    folder.start()
    (save(folder.path, 10, start=folder.saved.start) / SHARE).write_bytes(bytes(1000))
    for _ in range(2):  # the second attempt must find no object to rely on
        with pytest.raises(OSError, match=f"step-10/{SHARE} has changed since it was written"):
            folder.upload()
    assert server.steps(url) == []


def test_retention_deletes_all_objects_of_a_step_and_warns_of_versions(server, url, tmp_path):
    server.files.makedirs("versioned")
    server.files.make_bucket_versioned("versioned")
    for number, place in enumerate([url, "s3://versioned/run"]):
        folder = Folder(tmp_path / str(number), Bucket(place))
        server.files.pipe_file(f"{place}/ready", b"ready" * 1000)  # a new bucket fails parallel uploads
        folder.start(keep=1)
        folder.train(1)
        folder.save(2)
        warnings = [event.reason for event in folder.upload() if isinstance(event, events.BucketNotFreed)]
        folder.stop()
        assert not any("/step-1." in path for path in server.files.find(place))
        assert warnings == ([] if place == url else ["it keeps deleted objects, unless a lifecycle rule removes them"])


def test_live_run_renews_its_claim(folders, monkeypatch):
    monkeypatch.setattr(owner, "OWNER_RENEWAL_SECONDS", 0.1)
    folders[0].start()
    with pytest.raises(ConfigError, match="is training there"):
        folders[1].start()


def test_foreign_checkpoints_and_wrong_buckets_are_refused(server, url, tmp_path):
    server.files.pipe_file(f"{url}/step-100/.metadata", b"of TorchTitan")
    with pytest.raises(ConfigError, match=r"it has step-100 and no history\.json"):
        Folder(tmp_path, Bucket(url)).start()
    with pytest.raises(ConfigError, match="there is no bucket rnus"):
        Folder(tmp_path, Bucket("s3://rnus/run")).start()


def test_silent_bucket_refuses_an_empty_folder_and_learns_of_a_start_later(server, url, folders, monkeypatch, capsys):
    first, second = folders
    first.start()
    first.train(10, 20)
    first.stop()
    monkeypatch.setattr(run_bucket, "BUCKET_PROBE_SECONDS", 2)
    server.process.send_signal(signal.SIGSTOP)
    try:
        options = f"dump_folder={second.path}", f"checkpoint.folder={url}", "monarch.fork_server=false"
        assert main(["train", str(SMALL), *options]) == 2
        assert "is unreachable" in first.start(10).notes[0]
    finally:
        server.process.send_signal(signal.SIGCONT)
    (line,) = capsys.readouterr().err.splitlines()
    assert "must be reachable" in line and "no answer within 2 s" in line
    first.upload()
    first.stop()
    assert second.start().step == 10 and server.steps(url) == [10, 20]


def test_plan(server, url, tmp_path):
    """Trainers get a local folder, and only the run's files keep the URL."""
    cluster = "monarch.scheduler=ssh", "monarch.ssh.names=[a,b,c,d,e,f]", "monarch.ssh.ssh=[echo]"
    saving = "checkpoint.enable=true", f"checkpoint.folder={url}", "checkpoint.keep_latest_k=3"
    config = load("llama3_debug", f"dump_folder={tmp_path}", *cluster, *saving)
    with prepare(config, []) as plan:
        assert plan.saved.remote.bucket.url == url
        assert installed.titan_options(plan.config).checkpoint_options.folder == "checkpoint"
    assert installed.titan_options(config).bucket == url and url in (tmp_path / "config.toml").read_text()
    assert [each.keep for each in read_history(Bucket(url)).starts] == [3]


def test_memory_of_an_upload_does_not_grow_with_the_checkpoint(server, url, folders):
    def peak(step, size):
        save(folder.path, step, replicas=[0], shares=2, size=size // 2, start=folder.saved.start)
        upload = tasks.start(lambda: folder.upload(ended=True))
        most = 0
        while not upload.done():
            with contextlib.suppress(psutil.Error):
                most = max([most, *(process.memory_info().rss for process in movers(psutil.Process()))])
            time.sleep(0.01)
        assert upload.result()[-1].step == step
        print(f"{size / MIB:.0f} MiB are uploaded with {most / MIB:.0f} MiB")
        return most

    folder = folders[0]
    folder.start()
    assert 0 < peak(1, 256 * MIB) < peak(2, 64 * MIB) + 80 * MIB


def movers(parent):
    return [child for child in parent.children() if "monarch-titan: transfer" in " ".join(child.cmdline())]
