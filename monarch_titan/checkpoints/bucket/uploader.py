"""Starts an upload after each checkpoint and each failure, and waits for the last one."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable

from monarch_titan.checkpoints.bucket.run_bucket import OtherRun, RunBucket
from monarch_titan.checkpoints.bucket.transfers import POLL_SECONDS, BucketTransfers
from monarch_titan.checkpoints.bucket.upload import upload_missing
from monarch_titan.control import events
from monarch_titan.errors import one_line, reason_of
from monarch_titan.runtime.tasks import cancel
from monarch_titan.runtime.timeouts import BUCKET_OUTAGE_SECONDS, MAX_UPLOAD_RETRY_SECONDS, RETRY_SECONDS


class CheckpointUploader:
    """Keeps a bucket up to date with a run's folder. Call it with every event, on the thread of the event loop.

    Args:
        log: receives the events of uploads.
    """

    def __init__(self, remote: RunBucket, transfers: BucketTransfers, log: Callable[[events.Event], None]) -> None:
        self._remote = remote
        self._url = remote.bucket.url
        self._transfers = transfers
        self._log = log
        self._due = asyncio.Event()
        self._uploading = asyncio.Lock()
        self._saved_replicas: Counter[int] = Counter()
        """Step -> number of replicas that have saved it, since the last restart."""
        self._failing_since: float | None = None
        self._has_warned = False
        self.refusal = ""
        """The line that ``RunBucket.on_refusal`` has got, if any."""
        self._task = asyncio.create_task(self._keep_up())

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.CheckpointSaved():
                self._saved_replicas[event.step] += 1
                # The last replica completes this step. The first one ends the wait for replicas at the previous step.
                if not 1 < self._saved_replicas[event.step] < event.members:
                    self._due.set()
            case events.Restarted():  # later steps are now trained again
                self._saved_replicas.clear()

    async def finish(self) -> str:
        """Upload the last checkpoint, once the replicas have ended. Returns why that has failed, or an empty string.

        A running upload ends first: a scheduler's grace period may be too short for a new one.
        """
        self._log(events.UploadAwaited(url=self._url))
        self._transfers.note_end()
        async with self._uploading:
            await cancel(self._task)
        deadline = time.monotonic() + BUCKET_OUTAGE_SECONDS
        pause = RETRY_SECONDS
        while (error := await self._upload(ended=True)) and time.monotonic() + pause < deadline and not self.refusal:
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_UPLOAD_RETRY_SECONDS)
        return error

    async def until_hosts_are_idle(self) -> None:
        """Return when the run's hosts do not help an upload: they cannot reach the bucket, or it keeps failing."""
        while not self._transfers.without_hosts:
            failing = 0.0 if self._failing_since is None else time.monotonic() - self._failing_since
            if failing > MAX_UPLOAD_RETRY_SECONDS and not self._uploading.locked():
                return
            await asyncio.sleep(POLL_SECONDS)

    async def close(self) -> None:
        """Stop uploading at once."""
        await cancel(self._task)

    async def _keep_up(self) -> None:
        pause = RETRY_SECONDS
        while True:
            self._due.clear()
            if await self._upload(ended=False):
                await asyncio.sleep(pause)
                pause = min(2 * pause, MAX_UPLOAD_RETRY_SECONDS)
            else:
                await self._due.wait()
                pause = RETRY_SECONDS

    async def _upload(self, *, ended: bool) -> str:
        """Upload what is missing. Returns why that has failed, or an empty string."""
        try:
            async with self._uploading:
                await upload_missing(self._remote, self._transfers, self._report, ended=ended)
        except Exception as failure:  # noqa: BLE001 (no fault of an upload may end the training, or go unreported)
            error = reason_of(failure) if isinstance(failure, OSError) else one_line(failure)
            # The run has gone on elsewhere, so nothing that this start trains could ever be uploaded.
            if isinstance(failure, OtherRun) and not self._remote.compared:
                self.refusal = str(self._remote.refusal(failure))
                self._remote.on_refusal(self.refusal)
            else:
                self._note_failure(error)
            return error
        self._note_success()
        return ""

    def _report(self, event: events.Event) -> None:
        if isinstance(event, events.BucketNotFreed):
            if self._has_warned:
                return
            self._has_warned = True
        if isinstance(event, events.CheckpointUploaded):
            self._note_success()
        self._log(event)

    def _note_failure(self, error: str) -> None:
        if self._failing_since is None:
            self._failing_since = time.monotonic()
            self._log(events.UploadFailed(url=self._url, error=error))

    def _note_success(self) -> None:
        if self._failing_since is not None:
            self._log(events.UploadsRecovered(url=self._url, seconds=round(time.monotonic() - self._failing_since, 3)))
            self._failing_since = None
