"""Chooses the steps that a bucket lacks, lets the hosts upload their files, and completes each with its index."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import hashlib
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from monarch_titan.checkpoints.bucket.layout import HISTORY, ReplicaFiles, StepIndex, hashes, step_name, steps_of
from monarch_titan.checkpoints.bucket.mover import ObjectContent
from monarch_titan.checkpoints.bucket.objects import BucketError, StoredFile
from monarch_titan.checkpoints.bucket.retention import retire
from monarch_titan.checkpoints.bucket.run_bucket import RunBucket
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.resume_choice import newest
from monarch_titan.checkpoints.folder.retention import kept_steps
from monarch_titan.checkpoints.folder.step_files import (
    CheckpointCorrupt,
    RankManifest,
    is_borrowed,
    manifest_path,
    read_manifests,
    verified,
)
from monarch_titan.control.events import BucketNotFreed, CheckpointUploaded, Event, UploadStarted
from monarch_titan.runtime.tasks import run_in_thread


@dataclass(frozen=True, kw_only=True, slots=True)
class _Step:
    """A step in the run's folder."""

    number: int
    name: str
    """Its folder in the bucket."""
    index: StepIndex


async def upload_missing(
    remote: RunBucket, transfers: BucketTransfers, report: Callable[[Event], None], *, ended: bool
) -> None:
    """Upload the newest checkpoint, and those with a file ``KEEP``, until none is missing. Raises OSError.

    Args:
        ended: whether no replica saves any more, so that the newest step counts even if it lacks a replica's files.
    """
    while True:
        missing, newest_step = await run_in_thread(lambda: _next_step(remote, ended=ended))
        if missing is not None:
            await _upload(remote, transfers, missing, report)
        if problem := await run_in_thread(lambda step=newest_step: retire(remote, step)):
            report(BucketNotFreed(url=remote.bucket.url, reason=problem))
        if missing is None:
            return


def _next_step(remote: RunBucket, *, ended: bool) -> tuple[_Step | None, int]:
    """Return the step to upload now, if any, and the number of the newest one in the folder."""
    if unseen := remote.announced.wait():
        raise BucketError(f"{unseen[0]} is saved, but the controller's host does not see it")
    history = remote.publish()
    local = _LocalSteps(remote, history, ended=ended)
    last = local.newest()
    if last is not None and not _is_uploaded(remote, history, last):
        return last, last.number
    present = steps_of(history, remote.bucket.sizes())
    kept = sorted(kept_steps(remote.folder.all_checkpoints()), reverse=True)
    missing = (local.describe(step) for step in kept if step not in present)
    return next(filter(None, missing), None), last.number if last else 0


class _LocalSteps:
    """The steps in a run's folder that have a manifest and belong to its history."""

    def __init__(self, remote: RunBucket, history: RunHistory, *, ended: bool) -> None:
        self._history = history
        self._start = remote.start
        self._folders = remote.folder.all_checkpoints()
        self._saved_steps = remote.folder.steps()
        self._in_progress = None if ended else max(self._saved_steps, default=None)
        """The step that further replicas may still be saving. A replica that lacks an earlier step has failed to save
        it."""

    def newest(self) -> _Step | None:
        """Return the newest step that is ready for its upload."""
        for step in filter(None, map(self.describe, reversed(self._saved_steps))):
            # A start prefers an earlier step if this one, which a replica has saved alone, lacks its outer step.
            if not step.index.within_window or step.number <= newest(self._folders).step:
                return step
        return None

    def describe(self, step: int) -> _Step | None:
        """Describe a step. Returns None if no replica has finished saving it, or if further replicas are about to."""
        is_new = step > self._history.starts[-1].step

        def own_manifests(checkpoint: Path) -> list[RankManifest]:
            manifests = verified(checkpoint, read=False)
            if is_new and manifests[0].start != self._start:
                raise CheckpointCorrupt("this start has passed over it")
            return manifests

        point = newest(self._folders, step, manifests_of=own_manifests)
        parts = {}
        for replica, checkpoint in point.step_dirs.items():
            with contextlib.suppress(CheckpointCorrupt, FileNotFoundError):  # it is being deleted
                if not is_borrowed(checkpoint):
                    parts[replica] = _files(checkpoint)
        if not parts or (is_new and step == self._in_progress and len(parts) < point.saved_members):
            return None
        index = StepIndex(parts=parts, outer_step=point.outer_step, within_window=point.within_window)
        return _Step(number=step, name=step_name(self._history, step), index=index)


def _files(folder: Path) -> ReplicaFiles:
    """Return the files that a replica's manifests list, and the manifests themselves."""
    manifests = read_manifests(folder)
    named = {name: entry for manifest in manifests for name, entry in manifest.files.items()}
    for path in (manifest_path(folder, manifest.rank) for manifest in manifests):
        content = path.read_bytes()
        named[path.name] = len(content), hashlib.sha256(content).hexdigest()
    return {
        name: StoredFile(size=size, sha256=sha256, shared=(folder / name).stat().st_nlink > 1)
        for name, (size, sha256) in named.items()
    }


def _is_uploaded(remote: RunBucket, history: RunHistory, step: _Step) -> bool:
    if (there := StepIndex.read(remote.bucket, step.name)) is None:
        return False
    if not history.is_ours(history.start_of(step.number)):
        return True  # the step of another folder is never replaced
    return all(
        hashes(checkpoint) == hashes(there.parts.get(replica, {})) for replica, checkpoint in step.index.parts.items()
    )


async def _upload(remote: RunBucket, transfers: BucketTransfers, step: _Step, report: Callable[[Event], None]) -> None:
    """Upload the files that an earlier attempt has not, and then the index."""
    began = time.monotonic()
    held = remote.folder.transfers / step.name
    damaged: set[str] = set()
    try:
        contents = await run_in_thread(lambda: [_hold(each, held) for each in _missing_contents(remote, step)])
        size = sum(content.size for content in contents)
        report(UploadStarted(step=step.number, bytes=size))
        await transfers.move(step.name, contents, lambda outcome: damaged.update(outcome.damaged), upload=True)
    finally:
        await run_in_thread(lambda: shutil.rmtree(held, ignore_errors=True))
    await run_in_thread(lambda: _complete(remote, step, damaged))
    url = f"{remote.bucket.url}/{step.name}"
    report(CheckpointUploaded(step=step.number, url=url, bytes=size, seconds=round(time.monotonic() - began, 3)))


def _missing_contents(remote: RunBucket, step: _Step) -> list[ObjectContent]:
    present = remote.bucket.sizes(step.name)
    contents = {}
    for replica, checkpoint in step.index.parts.items():
        for name, file in checkpoint.items():
            if present.get(file.sha256) != file.size and file.sha256 not in contents:
                path = remote.folder.step_dir(replica, step.number) / name
                contents[file.sha256] = ObjectContent(size=file.size, sha256=file.sha256, paths=[str(path)])
    return list(contents.values())


def _hold(content: ObjectContent, folder: Path) -> ObjectContent:
    """Keep a file with a hard link, if the file system has them, because ``keep_latest_k`` may delete its step."""
    folder.mkdir(parents=True, exist_ok=True)
    link = folder / content.sha256
    try:
        link.hardlink_to(content.paths[0])
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV):
            raise
        return content
    return dataclasses.replace(content, paths=[str(link)])


def _complete(remote: RunBucket, step: _Step, damaged: set[str]) -> None:
    """Write the step's index, listing each fully uploaded replica. Raises OSError if the bucket lacks a file."""
    history = remote.publish()  # another start may have taken over during the upload
    missing = _missing_contents(remote, step)
    absent = {content.sha256 for content in missing}
    if intact := {
        replica: checkpoint for replica, checkpoint in step.index.parts.items() if not hashes(checkpoint) & absent
    }:
        dataclasses.replace(step.index, parts=intact).write(remote.bucket, step.name)
        remote.bucket.write(HISTORY, history.to_json())  # a rule of expiry must not delete it before the step
    if missing:
        problem = "has changed since it was written" if missing[0].sha256 in damaged else "has not arrived"
        raise BucketError(f"{Path(missing[0].paths[0]).relative_to(remote.folder.path)} {problem}")
