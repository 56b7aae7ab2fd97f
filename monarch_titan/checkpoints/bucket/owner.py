"""Tells whether a start is training on a URL.

The owner rewrites one object while it runs, and empties it at its end. Other starts only look for changes, because the
clocks of two clusters may differ.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import secrets
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass

from monarch_titan.checkpoints.bucket.layout import OWNER
from monarch_titan.checkpoints.bucket.objects import Bucket, BucketError
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.runtime import tasks
from monarch_titan.runtime.timeouts import OWNER_RELEASE_SECONDS, OWNER_RENEWAL_SECONDS, OWNER_SECONDS

POLL_SECONDS = 1.0


@dataclass(frozen=True, kw_only=True, slots=True)
class OwnerStamp:
    """The content of the owner's object."""

    start: str
    host: str
    folder: str
    inode: int
    """The inode of the folder, which distinguishes the folder from a duplicate of it."""
    renewal: str
    """A random value."""


class UrlInUse(BucketError):
    """Another start is training on the URL."""

    def __init__(self, owner: OwnerStamp) -> None:
        super().__init__(f"the run in {owner.folder} on {owner.host} is training there")


class BucketOwner:
    """One start's claim to a URL. The caller holds the lock of ``folder``. All but ``release`` raise OSError."""

    def __init__(self, bucket: Bucket, folder: RunFolder, start: str) -> None:
        self._bucket = bucket
        self._folder = folder
        self._start = start
        self._seen: OwnerStamp | None = None
        self._seen_at = 0.0
        self._renewing: Future[None] | None = None
        self._released = threading.Event()

    def wait_until_free(self, say: Callable[[str], None]) -> None:
        """Return when the last owner has ended or stays silent. Raises UrlInUse if it is alive."""
        if (first := self._other_owner()) is None:
            return
        say(f"waiting up to {OWNER_SECONDS:g} s to see whether the run in {first.folder} on {first.host} is alive")
        while (stamp := self._other_owner()) is not None:
            if stamp != first:
                raise UrlInUse(stamp)
            time.sleep(POLL_SECONDS)

    def claim(self) -> None:
        """Become or stay the owner until ``release``. Raises UrlInUse if another start may be alive."""
        if (stamp := self._other_owner()) is not None:
            raise UrlInUse(stamp)
        if self._released.is_set():
            raise BucketError("the run has ended")
        if not self._is_owner():
            self._write()
            if (stamp := self._other_owner()) is not None:  # of two starts at once, the later write counts
                raise UrlInUse(stamp)
        self._renewing = self._renewing or tasks.start(self._renew_until_released, "bucket owner")

    def release(self) -> None:
        """Let the next start begin at once, if the bucket answers."""
        self._released.set()
        if self._renewing is not None:
            wait([self._renewing], OWNER_RELEASE_SECONDS)

    def renew(self) -> None:
        """Show that this start is alive, unless another has taken over."""
        if self._is_owner():
            self._write()

    def _renew_until_released(self) -> None:
        while not self._released.wait(OWNER_RENEWAL_SECONDS):
            with contextlib.suppress(OSError):  # uploads report an outage
                self.renew()
        if self._is_owner():
            self._bucket.write(OWNER, "{}")  # the credentials may not allow deletions

    def _is_owner(self) -> bool:
        stamp = self._read()
        return stamp is not None and stamp.start == self._start

    def _other_owner(self) -> OwnerStamp | None:
        """Return the stamp of another start that may be alive."""
        stamp = self._read()
        if stamp is None or stamp.start == self._start:
            return None
        patience = OWNER_SECONDS
        if stamp.inode == self._folder.path.stat().st_ino and stamp.start in self._folder.history().ids:
            if stamp.host == socket.gethostname():
                return None  # that start has ended: it held the folder's lock, which we hold now
            # The same holds for a start on another host, unless our folder is a snapshot of that host's volume.
            patience = OWNER_SECONDS / 3
        if stamp != self._seen:
            self._seen = stamp
            self._seen_at = time.monotonic()
        return stamp if time.monotonic() - self._seen_at < patience else None

    def _read(self) -> OwnerStamp | None:
        try:
            return OwnerStamp(**json.loads(self._bucket.read(OWNER) or b""))
        except (ValueError, TypeError):
            return None

    def _write(self) -> None:
        stamp = OwnerStamp(
            start=self._start,
            host=socket.gethostname(),
            folder=str(self._folder.path),
            inode=self._folder.path.stat().st_ino,
            renewal=secrets.token_hex(4),
        )
        self._bucket.write(OWNER, json.dumps(dataclasses.asdict(stamp)))
