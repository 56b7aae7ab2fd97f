"""Which steps in a bucket ``checkpoint.keep_latest_k`` deletes."""

from __future__ import annotations

from collections.abc import Collection

from monarch_titan.checkpoints.bucket.layout import step_name, steps_of
from monarch_titan.checkpoints.bucket.objects import STEP_NAME, Bucket
from monarch_titan.checkpoints.bucket.run_bucket import RunBucket
from monarch_titan.checkpoints.folder.history import History
from monarch_titan.checkpoints.folder.retention import KEEP, KEPT_IN_BUCKET, kept_steps, marked_steps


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
    limited = [step_name(history, step) for step in steps if step <= newest and _counts(history, step)]
    old = [name for name in limited if bucket.read(f"{name}/{KEEP}") is None][now.keep :]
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


def _counts(history: History, step: int) -> bool:
    """Return whether the limit applies to a step. As on disk, a lower limit deletes no earlier steps."""
    saver = history.start_of(step)
    now = history.starts[-1]
    return history.is_ours(saver) and saver.torchtitan == now.torchtitan and 0 < saver.keep <= now.keep


def _delete(bucket: Bucket, prefix: str, names: Collection[str]) -> bool:
    """Delete objects of one folder, and return whether they are gone: s3fs ignores a refusal."""
    try:
        bucket.delete([prefix + name for name in names])
    except PermissionError:
        return False
    return bucket.sizes(prefix).keys().isdisjoint(names)


def _sync_keep_files(remote: RunBucket, history: History, steps: Collection[int]) -> Collection[int]:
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
