"""Lets the hosts download the large files that a checkpoint lacks in the run's folder."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from monarch_titan.checkpoints.bucket.mover import TransferResult
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.control.events import CheckpointDownloaded, DownloadFailed, DownloadStarted, Event
from monarch_titan.errors import RunFailed, reason_of
from monarch_titan.resume.damaged_files import SavedFiles
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import BUCKET_OUTAGE_SECONDS, MAX_UPLOAD_RETRY_SECONDS, RETRY_SECONDS


async def download_missing(
    files: SavedFiles, step: int, transfers: BucketTransfers, log: Callable[[Event], None]
) -> None:
    """Download a step's missing files. A damaged one stays missing, for the ranks to report. Raises RunFailed."""
    left = {content.sha256: content for content in await run_in_thread(lambda: files.missing(step))}
    if not left:
        return
    stored = files.stored[step]
    log(DownloadStarted(step=step, url=stored.url, bytes=sum(content.size for content in left.values())))
    began = last_progress = time.monotonic()
    pause = RETRY_SECONDS

    def note(outcome: TransferResult) -> None:
        nonlocal last_progress
        if ended := [left.pop(sha256) for sha256 in (*outcome.arrived, *outcome.damaged)]:
            files.note_downloaded(step, ended, outcome)
            last_progress = time.monotonic()

    while left:
        try:
            await transfers.move(stored.name, list(left.values()), note, upload=False)
        except OSError as error:
            if time.monotonic() + pause > last_progress + BUCKET_OUTAGE_SECONDS:
                remedy = "the same command resumes the download"
                raise RunFailed(f"{stored.url} cannot be downloaded ({reason_of(error)}): {remedy}") from error
            if pause == RETRY_SECONDS:
                log(DownloadFailed(url=stored.url, error=reason_of(error)))
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_UPLOAD_RETRY_SECONDS)
    log(CheckpointDownloaded(step=step, seconds=round(time.monotonic() - began, 3)))
