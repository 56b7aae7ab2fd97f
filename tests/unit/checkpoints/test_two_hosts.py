"""The places where two hosts meet in a run's folder. In each test, one host has looked before the other writes.

They run on the imitation of NFS.
"""

import asyncio
import json
import shutil
import time
from types import SimpleNamespace

import pytest

from monarch_titan.checkpoints.bucket import objects
from monarch_titan.checkpoints.bucket.layout import StepIndex, read_history, step_name
from monarch_titan.checkpoints.bucket.mover import move_share
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.checkpoints.bucket.upload import upload_missing
from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.resume_choice import set_aside
from monarch_titan.checkpoints.folder.retention import KEEP, holding, retire
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import RankManifest, verified
from monarch_titan.control.events import Resumed, to_json
from monarch_titan.control.folder import requests
from monarch_titan.launch.agents.agent_connection import ControllerEndpoint
from monarch_titan.launch.agents.leases import LeaseState, SessionLease
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.resume.run import SavedRun
from monarch_titan.runtime import shared_files
from tests.simulators.nfs.imitation import Imitation
from tests.simulators.object_store import ObjectStore


@pytest.fixture
def mounts(tmp_path):
    """One folder as two hosts see it."""
    (tmp_path / "server").mkdir()
    with Imitation(tmp_path / "server") as imitation:
        yield SimpleNamespace(a=imitation.mount(tmp_path / "a"), b=imitation.mount(tmp_path / "b"))


def tick():
    time.sleep(0.012)  # the server tells changes apart by a clock that ticks every 4 ms


def save(run, replica, step, *, ranks=(0, 1), start="", weights=b"weights"):
    """Write some ranks' files of a step, as they would."""
    tick()
    folder = RunFolder(run).step_dir(replica, step)
    shared_files.refresh(folder)
    folder.mkdir(parents=True, exist_ok=True)
    for rank in ranks:
        (folder / f"__{rank}_0.distcp").write_bytes(weights + bytes([replica, rank]))
        fields = {"replicas": 2, "members": 2, "outer_step": step, "state": "a", "batches": step, "start": start}
        RankManifest(rank=rank, ranks=2, **fields).with_files(folder, [f"__{rank}_0.distcp"]).write(folder)
    return folder


def test_stop_and_scale_get_their_answers(mounts, monkeypatch):
    monkeypatch.setattr(requests, "POLL_SECONDS", 0.3)  # the command looks for the answer before there is one

    async def answers():
        serving = asyncio.create_task(requests.serve(mounts.a, json.dumps))
        found = [await asyncio.to_thread(requests.ask, mounts.b, each) for each in ({"replicas": 3}, {"stop": True})]
        serving.cancel()
        return found

    with requests.lock_folder(mounts.a):
        assert asyncio.run(answers()) == ['{"replicas": 3}', '{"stop": true}']
    assert shared_files.names_in(mounts.b) == ["run.lock"]


def test_other_host_sees_a_run_begin_and_end(mounts, monkeypatch):
    assert not requests.is_running(mounts.b)
    tick()
    with requests.lock_folder(mounts.a):
        assert requests.is_running(mounts.b)
        with pytest.raises(requests.InUse, match=r"process \d+ on "), requests.lock_folder(mounts.b):
            pass
    monkeypatch.setattr(requests, "takes_probe", lambda _: pytest.fail("it waits for a run that has ended"))
    assert not requests.is_running(mounts.b)
    with requests.lock_folder(mounts.b):
        pass


def test_choice_sees_a_step_whose_last_rank_was_missing(mounts):
    saved = SavedRun(RunFolder(mounts.a))
    assert not saved.choose().step
    save(mounts.b, 0, 10)
    save(mounts.b, 0, 20, ranks=[0])
    assert saved.choose().step == 10
    save(mounts.b, 0, 20, ranks=[1])
    save(mounts.b, 1, 20)
    assert (saved.choose().step, saved.choose().replicas) == (20, [0, 1])


def test_step_that_is_saved_again_is_not_taken_for_the_one_that_was_moved_aside(mounts):
    old = verified(save(mounts.b, 0, 20))
    assert verified(RunFolder(mounts.a).step_dir(0, 20)) == old
    tick()
    set_aside(RunFolder(mounts.a).all_checkpoints(), 10)
    new = verified(save(mounts.b, 0, 20, weights=b"other weights"))
    assert verified(RunFolder(mounts.a).step_dir(0, 20)) == new != old
    assert verified(mounts.a / "replica_0/checkpoint_aside_1/step-20") == old


def test_ranks_delete_no_step_that_another_host_has_marked_or_reads(mounts):
    folder = RunFolder(mounts.b).checkpoints(0)
    for step in (1, 2, 3, 4):
        save(mounts.b, 0, step)
    assert retire(folder, 4, 9, lambda _: 9, RunHistory()) == []
    tick()
    (RunFolder(mounts.a).step_dir(0, 1) / KEEP).touch()
    with holding([RunFolder(mounts.a).step_dir(0, 2)]):
        assert [path.name for path in retire(folder, 5, 2, lambda _: 2, RunHistory())] == ["step-3.deleted"]
        shutil.rmtree(folder / "step-3.deleted")
    assert [path.name for path in retire(folder, 5, 2, lambda _: 2, RunHistory())] == ["step-2.deleted"]


def test_host_learns_that_it_is_to_save_and_then_that_its_lease_is_revoked(mounts):
    (mounts.a / "hosts").mkdir()
    assert SessionLease.all(mounts.a) == []
    tick()
    own = SessionLease(mounts.b, "session")
    with own.held():
        assert own.renew() is LeaseState.HELD
        (seen,) = SessionLease.all(mounts.a)
        before = seen.read()
        tick()
        seen.request_end()
        assert own.renew(busy=False) is LeaseState.ENDING
        assert before.startswith(b"busy") and seen.read().startswith(b"idle")
        tick()
        seen.revoke()
        assert own.renew() is None


def test_agent_finds_each_new_controller(mounts):
    assert ControllerEndpoint.read(mounts.b) is None
    for port in (1, 2):
        tick()
        ControllerEndpoint(address="controller", port=port, token="secret").write(mounts.a)
        assert not ControllerEndpoint.is_removed(mounts.b)
        assert ControllerEndpoint.read(mounts.b).port == port
    tick()
    ControllerEndpoint.remove(mounts.a)
    assert ControllerEndpoint.is_removed(mounts.b)


def test_view_reads_the_last_events(mounts):
    (mounts.a / "events.jsonl").touch()
    view = EventFile(mounts.b / "events.jsonl")
    assert list(view.new()) == []
    tick()
    with (mounts.a / "events.jsonl").open("a") as file:
        print(to_json(Resumed(step=7, outer_step=1, replicas=[0], ignored=[], notes=[])), file=file)
    assert [event.step for event in view.new()] == [7]
    view.close()


class Mover:
    """The other host. Each host has the folder under its own path here, so this one translates the share."""

    name = "b"

    def __init__(self, mounts):
        self._mounts = mounts

    async def move(self, share):
        own = self._mounts.b / share.relative_to(self._mounts.a)
        text = share.read_text().replace(str(self._mounts.a), str(self._mounts.b))
        own.exists()
        share.write_text(text)
        return move_share(own)


def test_step_is_uploaded_with_its_late_replica(mounts, monkeypatch):
    monkeypatch.setitem(objects.PACKAGES, "s3", "fsspec")
    monkeypatch.setattr(objects.Bucket, "_files", ObjectStore())
    bucket = objects.Bucket("s3://runs/a")
    saved = SavedRun(RunFolder(mounts.a), bucket, saves=True)
    saved.open()
    saved.begin(saved.choose(), range(2), keep=0)
    events = []
    transfers = BucketTransfers(saved.remote, lambda: [Mover(mounts)], 0, events.append)
    try:
        for step in (10, 20):
            (mounts.b / ".transfers" / f"step-{step}.{saved.start}").exists()
            for replica, ranks in ((0, [0, 1]), (1, [0]), (1, [1])):
                save(mounts.b, replica, step, ranks=ranks, start=saved.start)
                asyncio.run(upload_missing(saved.remote, transfers, events.append, ended=False))
            assert list(StepIndex.read(bucket, step_name(read_history(bucket), step)).parts) == [0, 1]
    finally:
        saved.close()
    assert [type(event).__name__ for event in events] == ["UploadStarted", "CheckpointUploaded"] * 2
