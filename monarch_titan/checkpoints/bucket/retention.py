"""Which steps in a bucket ``checkpoint.keep_latest_k`` deletes."""

from __future__ import annotations

from collections.abc import Collection

from monarch_titan.checkpoints.bucket.layout import step_name, steps_of
from monarch_titan.checkpoints.bucket.objects import STEP_NAME, Bucket, BucketError
from monarch_titan.checkpoints.bucket.run_bucket import RunBucket
from monarch_titan.checkpoints.folder.history import RunHistory
from monarch_titan.checkpoints.folder.retention import (
    KEEP,
    KEPT_IN_BUCKET,
    expired,
    is_held,
    is_limited,
    kept_steps,
    marked_steps,
)


def retire(remote: RunBucket, newest: int) -> str:
    """Apply ``keep_latest_k`` to the steps up to ``newest``, and delete older uploads that were never completed.

    Returns the reason why that frees no space, or an empty string. Raises OSError.
    """
    bucket = remote.bucket
    history = remote.publish()
    now = history.starts[-1]
    listing = bucket.sizes()
    steps = steps_of(history, listing)
    kept = _sync_keep_files(remote, history, steps)
    limits = {step: _limit_of(remote, history, step) for step in steps if step <= newest}
    names = (step_name(history, step) for step in expired(history, limits, now.keep))
    old = [name for name in names if not is_held(bucket.sizes(name))]
    unfinished = [
        match[0]
        for match in map(STEP_NAME.fullmatch, listing)
        if match and f"{match[0]}.json" not in listing and int(match[1]) < max(steps, default=0)
        if int(match[1]) not in kept
    ]
    for name in [*old, *unfinished]:
        if name in old and not _delete(bucket, "", [f"{name}.json"]):
            return f"it has refused to delete {name}.json"
        if not _delete(bucket, f"{name}/", bucket.sizes(name)):
            return f"it has refused to delete the files of {name}"
    return "it keeps deleted objects, unless a lifecycle rule removes them" if old and bucket.is_versioned else ""


def _limit_of(remote: RunBucket, history: RunHistory, step: int) -> int:
    """Return the ``keep_latest_k`` that a step was saved with, or 0 if it is exempt."""
    saver = history.start_of(step)
    now = history.starts[-1]
    if not (history.is_ours(saver) and saver.torchtitan == now.torchtitan and is_limited(saver.keep, now.keep)):
        return 0
    return saver.keep if remote.bucket.read(f"{step_name(history, step)}/{KEEP}") is None else 0


def _delete(bucket: Bucket, prefix: str, names: Collection[str]) -> bool:
    """Delete objects of one folder, and return whether they are gone. Raises OSError if the bucket does not answer.

    The listing decides, because s3fs ignores a refusal, and gcsfs reports it like any other error.
    """
    try:
        bucket.delete([prefix + name for name in names])
    except BucketError:
        raise
    except OSError:
        pass
    return bucket.sizes(prefix).keys().isdisjoint(names)


def _sync_keep_files(remote: RunBucket, history: RunHistory, steps: Collection[int]) -> Collection[int]:
    """Upload each local ``KEEP`` file, and remove from the bucket those deleted locally. Returns the kept steps."""
    folders = remote.folder.all_checkpoints()
    kept = kept_steps(folders)
    for step, step_dirs in kept.items():
        marker = f"{step_name(history, step)}/{KEEP}"
        if step in steps and remote.bucket.read(marker) is None:
            (step_dirs[0] / KEPT_IN_BUCKET).touch()
            remote.bucket.write(marker, "")
    for step, step_dirs in marked_steps(folders, KEPT_IN_BUCKET).items():
        if step in kept:
            continue
        name = step_name(history, step)
        is_ours = history.is_ours(history.start_of(step))
        if is_ours and remote.bucket.read(f"{name}/{KEEP}") is not None:
            _delete(remote.bucket, f"{name}/", [KEEP])
        for step_dir in step_dirs:
            (step_dir / KEPT_IN_BUCKET).unlink(missing_ok=True)
    return kept
