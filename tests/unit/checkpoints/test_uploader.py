"""When the controller uploads, and for how long it keeps the hosts at the end."""

import asyncio
import contextlib
import signal
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from monarch_titan.checkpoints.bucket import uploader
from monarch_titan.checkpoints.bucket.last_upload import train_and_upload
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.control.events import (
    CheckpointSaved,
    Restarted,
    UploadAwaited,
    UploadFailed,
    UploadsRecovered,
)
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.control.signals import Interrupted
from monarch_titan.errors import RunFailed
from monarch_titan.runtime.tasks import first_result
from tests.simulators.histories.clock import VirtualTime, now
from tests.support.buckets import steps_in, unreachable


class Uploader(uploader.CheckpointUploader):
    """Its uploads take ``seconds``, end with the given errors, and then succeed."""

    def __init__(self, errors=(), seconds=0):
        self.logged = []
        self.uploads = []
        self.errors = iter(errors)
        self.seconds = seconds
        self.bucket = SimpleNamespace(url="s3://runs/a")
        self.transfers = BucketTransfers(None, list, 0, self.logged.append)
        super().__init__(self, self.transfers, self.logged.append)

    async def upload_missing(self, transfers, report, *, ended):
        await asyncio.sleep(self.seconds)
        self.uploads.append((round(now()), "ended" if ended else "running"))
        if error := next(self.errors, ""):
            raise OSError(error)


@pytest.fixture
def play(monkeypatch):
    monkeypatch.setattr(uploader, "time", SimpleNamespace(monotonic=now))
    monkeypatch.setattr(uploader, "RETRY_SECONDS", 1)
    monkeypatch.setattr(uploader, "MAX_UPLOAD_RETRY_SECONDS", 4)
    monkeypatch.setattr(uploader, "BUCKET_OUTAGE_SECONDS", 12)
    monkeypatch.setattr(uploader, "upload_missing", Uploader.upload_missing)
    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        yield runner.run


def test_first_and_last_part_of_a_step_start_an_upload_also_after_a_restart(play):
    saved = CheckpointSaved(replica=0, step=10, outer_step=2, members=3, seconds=0, paused_seconds=0, bytes=0)
    restarted = Restarted(source="checkpoint", step=5, outer_step=1, replicas=[0], stopped=[])

    async def scenario():
        observer = Uploader()
        for event in (saved, restarted, saved, saved, saved):
            await asyncio.sleep(1)
            observer(event)
        await asyncio.sleep(1)
        assert await observer.finish() == ""
        return observer.uploads

    assert play(scenario()) == [(0, "running"), (1, "running"), (3, "running"), (5, "running"), (6, "ended")]


def test_outage_is_retried_with_growing_pauses_and_reported_once(play):
    async def scenario():
        observer = Uploader(["no route"] * 4)
        await asyncio.sleep(60)
        await observer.finish()
        return observer

    observer = play(scenario())
    assert [second for second, _ in observer.uploads] == [0, 1, 3, 7, 11, 60]
    assert list(map(type, observer.logged)) == [UploadFailed, UploadsRecovered, UploadAwaited]


def test_last_upload_is_retried_until_its_deadline(play):
    async def scenario():
        observer = Uploader(["no route"] * 99)
        assert await observer.finish() == "no route"
        return [second for second, state in observer.uploads if state == "ended"]

    assert play(scenario()) == [0, 1, 3, 7, 11]


def test_running_upload_ends_before_the_last_one_begins(play):
    async def scenario():
        observer = Uploader(seconds=100)
        await asyncio.sleep(60)
        await observer.finish()
        return observer.uploads

    assert play(scenario()) == [(100, "running"), (200, "ended")]


@pytest.mark.parametrize(("errors", "without_hosts", "seconds"), [(0, False, 50), (99, False, 4), (0, True, 0)])
def test_hosts_are_kept_only_while_they_upload(play, errors, without_hosts, seconds):
    async def scenario():
        observer = Uploader(["no route"] * errors)
        observer.transfers.without_hosts = without_hosts
        await first_result(observer.until_hosts_are_idle(), asyncio.sleep(50))
        return round(now())

    assert play(scenario()) == seconds


def test_start_during_an_outage_is_refused_once_the_bucket_shows_that_the_run_has_moved_on(
    here, elsewhere, bucket, store, monkeypatch
):
    here.train(5)
    here.stop()
    elsewhere.start()
    elsewhere.train(10)
    with monkeypatch.context() as patch:
        patch.setattr(store, "cat_file", unreachable)
        assert here.start().step == 5

    async def train(_):
        refusals = asyncio.Queue()
        here.saved.remote.on_refusal = refusals.put_nowait
        raise RunFailed(await asyncio.wait_for(refusals.get(), 30))

    with contextlib.closing(EventLog(here.run.events)) as log, pytest.raises(RunFailed) as failed:
        asyncio.run(train_and_upload(train, here.saved.remote, here.transfers, log, release_hosts=AsyncMock()))
    assert str(failed.value).count("or an empty dump_folder to resume the bucket's run") == 1
    assert steps_in(bucket) == [10, 5]


def test_end_waits_for_the_last_upload_and_tells_if_it_is_missing(here, bucket, store, monkeypatch):
    def run(train):
        with contextlib.closing(EventLog(here.run.events)) as log:
            asyncio.run(train_and_upload(train, here.saved.remote, here.transfers, log, release_hosts=release))

    async def abort(on_abort):
        on_abort()
        raise Interrupted(signal.SIGTERM)

    release = AsyncMock()
    here.save(5, replicas=[0])
    with pytest.raises(Interrupted, match=r"^SIGTERM; step 5 may not be in .* \(the run was stopped\)"):
        run(abort)
    with pytest.raises(RunFailed, match=r"^lost$"):
        run(AsyncMock(side_effect=RunFailed("lost")))
    assert steps_in(bucket) == [5]
    release.assert_not_called()
    monkeypatch.setattr(uploader, "BUCKET_OUTAGE_SECONDS", 0)
    monkeypatch.setattr(store, "cat_file", unreachable)
    with pytest.raises(RunFailed, match=r"^training has ended, but step 5 may not be in .* \(no route\)"):
        run(AsyncMock())
