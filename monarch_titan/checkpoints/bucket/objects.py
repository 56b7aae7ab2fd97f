"""The objects below a URL, through fsspec's generic calls. Each call has a time limit, and files move in blocks."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib.util
import os
import re
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from monarch_titan.errors import ConfigError, one_line
from monarch_titan.runtime import tasks
from monarch_titan.runtime.timeouts import BUCKET_CALL_SECONDS

PACKAGES = {"s3": "s3fs", "gs": "gcsfs"}
"""Scheme, which is also the name of our extra -> the package that fsspec needs for it."""

STEP_NAME = re.compile(r"step-(\d+)\.([0-9a-f]{8})")
"""A step's folder in a bucket, with the id of the start that has saved it."""

TRANSFERS = 8
"""Number of files in transit at a time."""

BLOCK_BYTES = 8 * 2**20

MAX_PARTS = 10_000
"""S3's limit for the blocks of one object."""

MAX_DELETED = 1000
"""S3's limit for the objects that one request deletes."""


class BucketError(OSError):
    """The bucket cannot be used; the message says why."""


@dataclass(frozen=True, kw_only=True, slots=True)
class StoredFile:
    """The content of a checkpoint's file."""

    size: int
    sha256: str
    shared: bool
    """Whether replicas have hard links to it."""


def check_url(option: str, url: str) -> None:
    """Raise ConfigError unless the URL names a folder in a bucket. The message never repeats credentials."""
    if "@" in url or "?" in url:
        rule = "have no credentials, which come from the environment"
        raise ConfigError.must(option, rule, f'"{url.partition("://")[0]}://..." with an @ or a ?')
    if not re.fullmatch(rf"({'|'.join(PACKAGES)})://[\w.-]+(/[^/*\[\]#]+)*/?", url):
        raise ConfigError.must(option, "be a URL such as s3://bucket/folder or gs://bucket/folder", f'"{url}"')
    if any(map(STEP_NAME.fullmatch, url.split("/"))):
        raise ConfigError.must(option, "be outside the folder of a run's step", f'"{url}"')


def block_bytes(size: int) -> int:
    """Return the size of a file's blocks, in whole MiB. It grows only for files of more than 78 GiB."""
    return max(BLOCK_BYTES, -(-size // ((MAX_PARTS - 1) * 2**20)) * 2**20)


class Bucket:
    """The objects below a URL, by their relative names. All methods raise OSError.

    Raises ConfigError, which names ``option``, if the URL is wrong or its package is missing.

    Args:
        on_block: called for each block of a transfer, on any thread.
    """

    def __init__(
        self, url: str, option: str = "checkpoint.folder", on_block: Callable[[], object] = lambda: None
    ) -> None:
        check_url(option, url)
        self.url = url.rstrip("/")
        self.option = option
        scheme, _, self._root = self.url.partition("://")
        if importlib.util.find_spec(PACKAGES[scheme]) is None:
            raise self.refusal(f"have its client {PACKAGES[scheme]}", f"pip install '.[{scheme}]' in a clone")
        self._scheme = scheme
        self._on_block = on_block
        self._seconds = BUCKET_CALL_SECONDS
        self._stopped = threading.Event()

    def with_timeout(self, seconds: float) -> Bucket:
        """Return the same bucket with at most this time for each call."""
        other = Bucket(self.url, self.option)
        other._seconds = min(seconds, self._seconds)
        return other

    def refusal(self, rule: str, cause: object = "") -> ConfigError:
        """Return the error for a URL that breaks a rule."""
        return ConfigError.must(self.option, rule, f'"{self.url}"', cause=cause)

    @functools.cached_property
    def _files(self) -> Any:
        import fsspec

        return self._bounded(fsspec.filesystem, self._scheme, use_listings_cache=False)

    def _drop_client(self) -> None:
        """Make the next call build a new client, which reads the credentials again: they may have been renewed."""
        if (files := self.__dict__.pop("_files", None)) is not None:
            files.clear_instance_cache()

    def sizes(self, folder: str = "") -> dict[str, int]:
        """Return the names and sizes of a folder's objects and subfolders."""
        try:
            entries = self._bounded(self._files.ls, f"{self._root}/{folder}".rstrip("/"), detail=True)
        except FileNotFoundError:
            return {}
        return {entry["name"].rstrip("/").rpartition("/")[2]: entry["size"] for entry in entries}

    def require_existence(self) -> None:
        """Tell a misspelled bucket from an empty folder, whose listings are equal."""
        name = self._root.partition("/")[0]
        try:
            with contextlib.suppress(PermissionError):  # the credentials may be for our folder alone
                self._bounded(self._files.ls, name)
        except FileNotFoundError:
            raise BucketError(f"there is no bucket {name}") from None

    @functools.cached_property
    def is_versioned(self) -> bool:
        """Whether the bucket keeps deleted objects. False if the credentials may not ask."""
        name = self._root.partition("/")[0]
        with contextlib.suppress(OSError):
            if self._scheme == "s3":
                return self._bounded(lambda: self._files.is_bucket_versioned(name))
            return bool(self._bounded(self._files.info, name).get("versioning", {}).get("enabled"))
        return False

    def read(self, name: str) -> bytes | None:
        """Return a small object, or None if there is none."""
        try:
            return self._bounded(self._files.cat_file, f"{self._root}/{name}")
        except FileNotFoundError:
            return None

    def write(self, name: str, text: str) -> None:
        """Write a small object, which appears whole or not at all."""
        self._bounded(self._files.pipe_file, f"{self._root}/{name}", text.encode())

    def delete(self, names: list[str]) -> None:
        """Delete objects."""
        for first in range(0, len(names), MAX_DELETED):
            self._bounded(self._files.rm, [f"{self._root}/{name}" for name in names[first : first + MAX_DELETED]])

    def put(self, path: Path, folder: str, file: StoredFile) -> bool:
        """Upload a file under its hash. Returns False, and leaves no object, if it has another content."""
        size = block_bytes(file.size)
        digest = hashlib.sha256()
        target = self._bounded(self._files.open, f"{self._root}/{folder}/{file.sha256}", "wb", block_size=size)
        try:
            with path.open("rb") as source:
                while block := self._bounded(source.read, size):
                    self._begin_block()
                    digest.update(block)
                    self._bounded(target.write, block)
            if intact := digest.hexdigest() == file.sha256:
                self._bounded(target.close)
            return intact
        finally:
            if not target.closed:
                target.closed = True  # fsspec would publish the blocks so far when it frees the object
                with contextlib.suppress(OSError):
                    self._bounded(target.discard)

    def get(self, path: Path, folder: str, file: StoredFile) -> bool:
        """Download a file durably. Returns False, and leaves no file, if the object is gone or has changed."""
        name = f"{self._root}/{folder}/{file.sha256}"
        partial = path.with_suffix(".partial")
        digest = hashlib.sha256()
        with partial.open("wb") as target, contextlib.suppress(FileNotFoundError):
            for start in range(0, file.size, BLOCK_BYTES):
                self._begin_block()
                block = self._bounded(self._files.cat_file, name, start=start, end=min(start + BLOCK_BYTES, file.size))
                digest.update(block)
                target.write(block)
            target.flush()
            os.fsync(target.fileno())
        if digest.hexdigest() != file.sha256:
            partial.unlink()
            return False
        partial.rename(path)
        return True

    def transfer(self, move: Callable[[StoredFile], bool], files: Iterable[StoredFile]) -> set[str]:
        """Move a few files at a time, and return the hashes of the damaged ones. An error stops all transfers."""
        self._stopped.clear()
        pool = ThreadPoolExecutor(TRANSFERS)
        try:
            moves = {pool.submit(move, file): file for file in sorted(files, key=lambda file: -file.size)}
            return {moves[done].sha256 for done in as_completed(moves) if not done.result()}
        finally:
            self._stopped.set()
            pool.shutdown(cancel_futures=True)

    def _begin_block(self) -> None:
        if self._stopped.is_set():
            raise BucketError("another transfer has failed")
        self._on_block()

    def _bounded(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Call a client, whose own timeouts, retries and types of errors differ between the clouds. Raises OSError."""
        call = tasks.start(functools.partial(function, *arguments, **keywords))
        try:
            error = call.exception(self._seconds)
        except TimeoutError:
            self._drop_client()
            raise BucketError(f"no answer within {self._seconds:g} s") from None
        if error is not None and not isinstance(error, FileNotFoundError):
            self._drop_client()
        if error is None or isinstance(error, OSError):
            return call.result()
        raise BucketError(one_line(error)) from error
