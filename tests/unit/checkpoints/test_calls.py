"""Single calls of a bucket: their limits and their errors."""

import hashlib
import os
import threading

import fsspec
import pytest

from monarch_titan.checkpoints.bucket import objects
from monarch_titan.checkpoints.bucket.objects import BucketError, StoredFile
from tests.support.buckets import unreachable


def test_many_objects_are_deleted_in_several_requests(bucket, monkeypatch):
    monkeypatch.setattr(objects, "MAX_DELETED", 2)
    for name in "abcdef":
        bucket.write(name, "text")
    bucket.delete(list("abcde"))
    assert bucket.sizes() == {"f": 4}


def test_silence_and_any_error_of_a_client_are_errors_of_the_bucket(bucket, store, monkeypatch):
    monkeypatch.setattr(store, "cat_file", int)
    with pytest.raises(BucketError, match="ValueError"):
        bucket.read("a")
    answered = threading.Event()
    monkeypatch.setattr(store, "cat_file", lambda name: answered.wait(10))
    with pytest.raises(BucketError, match="no answer within"):
        bucket.with_timeout(0.01).read("a")
    answered.set()


def test_download_is_durable_before_it_gets_its_name(bucket, tmp_path, monkeypatch):
    file = StoredFile(size=4, sha256=hashlib.sha256(b"text").hexdigest(), shared=False)
    bucket.write(f"step/{file.sha256}", "text")
    synced = []
    monkeypatch.setattr(os, "fsync", lambda _: synced.append((tmp_path / "a.partial").read_text()))
    assert bucket.get(tmp_path / "a", "step", file)
    assert synced == ["text"]


def test_failed_transfer_stops_the_others(bucket, tmp_path):
    file = StoredFile(size=4, sha256=hashlib.sha256(b"text").hexdigest(), shared=False)
    (tmp_path / "a").write_text("text")
    with pytest.raises(ConnectionError):
        bucket.transfer(unreachable, [file])
    for move in (bucket.put, bucket.get):
        with pytest.raises(BucketError, match="another transfer has failed"):
            move(tmp_path / "a", "step", file)
    assert bucket.sizes() == {}


def test_client_is_built_anew_after_an_error_and_so_reads_renewed_credentials(monkeypatch):
    keys = {"valid": "monday"}

    class Client(fsspec.AbstractFileSystem):
        def __init__(self, **options):
            super().__init__(**options)
            self.key = keys["valid"]

        def cat_file(self, path):
            if self.key != keys["valid"]:
                raise OSError("The token has expired.")
            return self.key.encode()

    monkeypatch.setitem(objects.PACKAGES, "s3", "fsspec")
    monkeypatch.setattr(fsspec, "filesystem", lambda scheme, **options: Client(**options))
    bucket = objects.Bucket("s3://runs/a")
    assert bucket.read("a") == b"monday"
    keys["valid"] = "tuesday"
    with pytest.raises(OSError, match="expired"):
        bucket.read("a")
    assert bucket.read("a") == b"tuesday"
