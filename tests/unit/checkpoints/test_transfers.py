"""How the files of an upload or a download are divided among hosts that come, fail and go."""

import asyncio
import time

import pytest

from monarch_titan.checkpoints.bucket import mover, transfers
from monarch_titan.checkpoints.bucket.mover import ObjectContent, TransferResult, run_mover
from monarch_titan.checkpoints.bucket.transfers import SHARE_BYTES, SHARE_FILES, BucketTransfers, divide
from monarch_titan.checkpoints.folder.step_files import verified
from monarch_titan.control.events import CheckpointDownloaded, DownloadFailed, DownloadStarted, FallbackUsed
from monarch_titan.errors import RunFailed
from monarch_titan.resume import run_checkpoints
from tests.support.buckets import Host, steps_in, unreachable


class Failing(Host):
    """Its shares end with an error or, as when it is lost, without one."""

    def __init__(self, error):
        super().__init__("failing")
        self.error = error
        self.shares = 0

    async def move(self, share):
        self.shares += 1
        return TransferResult(error=self.error)


def controller_bytes():
    return transfers.run_mover.__self__.bytes


def contents(count, size):
    return [ObjectContent(size=size, sha256=str(number), paths=[]) for number in range(count)]


def test_none_of_four_hosts_moves_more_than_a_third(here, elsewhere):
    for folder in (here, elsewhere):
        folder.hosts = [Host() for _ in range(4)]
    here.train(5, ranks=8)
    here.stop()
    elsewhere.start()
    for folder in (here, elsewhere):
        sizes = [host.bytes for host in folder.hosts]
        assert 0 < max(sizes) <= sum(sizes) / 3
    assert controller_bytes() == 0


def test_share_has_limits_and_a_file_for_each_transfer():
    assert list(map(len, divide(contents(2000, 1), 2))) == [SHARE_FILES] * 2
    assert list(map(len, divide(contents(100, SHARE_BYTES // 16), 2))) == [16, 16]
    assert list(map(len, divide(contents(100, SHARE_BYTES), 2))) == [8, 8]
    assert list(map(len, divide(contents(2, 0), 2))) == [1, 1]


def test_other_hosts_take_over_the_share_of_a_lost_one(here, elsewhere):
    for folder in (here, elsewhere):
        folder.hosts = [Failing(""), Host()]
    here.train(5, ranks=2)
    here.stop()
    elsewhere.start()
    assert elsewhere.files(5) == here.files(5)
    assert here.hosts[0].shares == elsewhere.hosts[0].shares == 1
    assert controller_bytes() == 0
    assert here.events == []


def test_controller_moves_the_files_of_hosts_without_the_bucket_and_says_so_once(here, bucket):
    here.hosts = [Failing("no credentials")]
    here.train(5, 10)
    assert steps_in(bucket) == [10, 5]
    assert here.hosts[0].shares == 1
    (event,) = here.events
    assert isinstance(event, FallbackUsed)
    assert "cannot use s3://runs/a (no credentials)" in event.reason


@pytest.mark.parametrize(("ending", "shares"), [(False, 2), (True, 1)])
def test_host_is_tried_again_after_its_pause_unless_the_run_is_ending(here, monkeypatch, ending, shares):
    here.hosts = [Failing("no route")]
    here.train(5)
    if ending:
        here.transfers.note_end()
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + transfers.MOVER_PAUSE_SECONDS)
    here.train(10)
    assert here.hosts[0].shares == shares
    assert len(here.events) == 1


def test_outage_is_not_blamed_on_the_hosts(here, store, monkeypatch):
    here.save(5)
    with monkeypatch.context() as patch, pytest.raises(ConnectionError):
        here.upload(report=lambda event: patch.setattr(store, "cat_file", unreachable))
    here.upload()
    assert here.events == []
    assert controller_bytes() == 0


def test_host_that_reaches_another_server_moves_nothing(bucket, store, tmp_path):
    mover.TransferShare(url=bucket.url, run="5d0c81f2", step_name="a", upload=True, contents=[]).write(
        tmp_path / "share"
    )
    assert mover.move_share(tmp_path / "share").error == "the run is not there"


def test_first_transfer_waits_for_the_hosts_of_the_start(here, monkeypatch):
    def arriving():
        polls.append(None)
        return hosts[: len(polls) // 10]

    polls = []
    hosts = [Host(), Host()]
    monkeypatch.setattr(transfers, "POLL_SECONDS", 0)
    here.transfers = BucketTransfers(here.saved.remote, arriving, 2, print)
    here.train(5)
    assert all(host.bytes for host in hosts)


def test_download_outlasts_a_short_outage_but_not_a_long_one(here, store, monkeypatch):
    def fails_twice(*arguments, **options):
        return next(answers, cat_file)(*arguments, **options)

    here.train(5)
    here.lose()
    here.start(download=False)
    cat_file = store.cat_file
    monkeypatch.setattr(store, "cat_file", fails_twice)
    monkeypatch.setattr(run_checkpoints, "RETRY_SECONDS", 0.01)
    answers = iter([unreachable] * 2)
    with monkeypatch.context() as patch, pytest.raises(RunFailed, match=r"\(no route\): the same command resumes"):
        patch.setattr(run_checkpoints, "BUCKET_OUTAGE_SECONDS", 0)
        here.download()
    answers = iter([unreachable] * 2)
    here.download()
    assert list(map(type, here.events[1:])) == [DownloadStarted, DownloadFailed, CheckpointDownloaded]
    assert verified(here.step_dir(5))


@pytest.mark.parametrize(
    ("script", "outcome"),
    [
        ("""echo a warning; echo; echo '{"arrived": ["a"]}'""", TransferResult(arrived=["a"])),
        ("exit 9", TransferResult(error="the transfer has ended with code 9")),
        ("read never", TransferResult(error="the transfer has moved nothing for 1 s")),
    ],
)
def test_lines_and_exit_code_of_the_process_tell_the_outcome(tmp_path, monkeypatch, script, outcome):
    monkeypatch.setattr(mover, "COMMAND", ("sh", "-c", script))
    monkeypatch.setattr(mover, "MOVER_SILENCE_SECONDS", 1)
    assert asyncio.run(run_mover(tmp_path)) == outcome
