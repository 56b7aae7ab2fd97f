"""The end of a start with a bucket: it waits for the last upload, unless the user stops it at once."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable
from typing import Any

from monarch_titan.checkpoints.bucket.run_bucket import RunBucket
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.checkpoints.bucket.uploader import CheckpointUploader
from monarch_titan.control.folder import requests
from monarch_titan.control.folder.event_log import EventLog
from monarch_titan.control.signals import Interrupted, interruptible
from monarch_titan.errors import RunFailed
from monarch_titan.runtime.tasks import alongside, cancel, finish_uncancelled


async def train_and_upload(
    train: Callable[[Callable[[], None]], Awaitable[None]],
    remote: RunBucket,
    transfers: BucketTransfers,
    events: EventLog,
    *,
    release_hosts: Callable[[], Awaitable[None]],
    continues: Callable[[], bool] = lambda: False,
) -> None:
    """Train while checkpoints are uploaded, and wait for the last one. Raises RunFailed or Interrupted.

    Args:
        train: trains to the end, and calls its argument if a signal stops the run at once.
        release_hosts: called early if the hosts do not help the last upload.
        continues: returns whether another start follows at once. It then uploads that step while it trains.
    """
    uploader = CheckpointUploader(remote, transfers, events)
    events.react(uploader)
    at_once = asyncio.Event()

    async def upload_last() -> str:
        """Return a sentence if the bucket may lack the last step, or an empty string."""
        if not (steps := remote.folder.steps()):
            return ""
        error = "the run was stopped"
        if not at_once.is_set():
            with contextlib.suppress(Interrupted):
                error = await _wait(uploader, remote, release_hosts)
        if not error or uploader.refusal:
            return uploader.refusal
        return f"step {steps[-1]} may not be in {remote.bucket.url} ({error}): the same command uploads it"

    try:
        await train(at_once.set)
    except (RunFailed, Interrupted) as end:
        if (missing := await upload_last()) and missing not in str(end):
            end.args = (f"{str(end).rstrip('.')}; {missing}",)
        raise
    else:
        if not continues() and (missing := await upload_last()):
            raise RunFailed(f"training has ended, but {missing}")
    finally:
        await uploader.close()


async def _wait(uploader: CheckpointUploader, remote: RunBucket, release_hosts: Callable[[], Awaitable[None]]) -> str:
    """Return the result of ``CheckpointUploader.finish``. Raises Interrupted if a signal ends it."""

    async def release_idle_hosts() -> None:
        await uploader.until_hosts_are_idle()
        await finish_uncancelled(release_hosts())

    releasing = asyncio.create_task(release_idle_hosts())
    finishing = asyncio.create_task(alongside(uploader.finish(), requests.serve(remote.folder.path, _stop)))
    try:
        await interruptible(finishing, lambda _: True)
    except Interrupted:
        if finishing.cancelled():
            raise
    finally:
        await cancel(releasing)
    return finishing.result()


def _stop(request: dict[str, Any]) -> str:
    if not request.get("stop"):
        raise requests.RequestRefused("the run has ended, and uploads its last checkpoint.")
    os.kill(os.getpid(), signal.SIGINT)
    return "the run stops without the upload of its last checkpoint"
