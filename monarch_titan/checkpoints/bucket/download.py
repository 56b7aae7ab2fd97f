"""Downloads checkpoints in this process: the small files to start a run, or all files for an export or a branch."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Collection, Generator, Mapping
from pathlib import Path

from monarch_titan.checkpoints.bucket.layout import ReplicaFiles, StepIndex, hashes, read_history, step_name, steps_of
from monarch_titan.checkpoints.bucket.objects import STEP_NAME, Bucket
from monarch_titan.checkpoints.folder.retention import new_hold
from monarch_titan.checkpoints.folder.step_files import is_large
from monarch_titan.errors import reason_of
from monarch_titan.runtime.file_io import link_or_copy, sync_paths
from monarch_titan.runtime.timeouts import BUCKET_PROBE_SECONDS


class StoredStep:
    """A step's folder in a bucket. The constructor and the methods raise OSError."""

    def __init__(self, bucket: Bucket, name: str, index: StepIndex) -> None:
        self.bucket = bucket
        self.name = name
        self.url = f"{bucket.url}/{name}"
        self.index = index
        sizes = bucket.sizes(name)
        files = (file for checkpoint in index.parts.values() for file in checkpoint.values())
        self.intact = {file.sha256 for file in files if sizes.get(file.sha256) == file.size}
        """The hashes of the objects that have the expected size, and in which no download has found damage."""

    def download(
        self, parts: Mapping[int, ReplicaFiles], staging: Path, large: Callable[[int, str], bool]
    ) -> dict[int, Path]:
        """Download and verify replicas' checkpoints, and return the folder of each intact one.

        Args:
            staging: the folder for the results. Files that an earlier call has left there are used.
            large: tells whether to include a large file, given its replica and its name.
        """
        wanted = {
            replica: {name: file for name, file in checkpoint.items() if not is_large(name) or large(replica, name)}
            for replica, checkpoint in parts.items()
            if hashes(checkpoint) <= self.intact
        }
        files = {file.sha256: file for checkpoint in wanted.values() for file in checkpoint.values()}
        staging.mkdir(parents=True, exist_ok=True)
        missing = [file for file in files.values() if not (staging / file.sha256).exists()]
        self.intact -= self.bucket.transfer(
            lambda file: self.bucket.get(staging / file.sha256, self.name, file), missing
        )
        return {
            replica: _assemble(checkpoint, staging, staging / f"part_{replica}")
            for replica, checkpoint in wanted.items()
            if hashes(checkpoint) <= self.intact
        }

    @contextlib.contextmanager
    def held(self) -> Generator[None]:
        """Exempt the step from ``keep_latest_k`` within the block, if the credentials may write."""
        hold = f"{self.name}/{new_hold()}"
        bucket = self.bucket.with_timeout(BUCKET_PROBE_SECONDS)
        try:
            with contextlib.suppress(OSError):
                bucket.write(hold, "")
            yield
        finally:
            with contextlib.suppress(OSError):
                bucket.delete([hold])

    def problems(self, parts: Mapping[int, ReplicaFiles]) -> list[str]:
        """Return a line for each file that makes some of these replicas' checkpoints unusable."""
        replicas: dict[str, list[str]] = {}
        for replica, checkpoint in parts.items():
            if damaged := [name for name, file in checkpoint.items() if file.sha256 not in self.intact]:
                replicas.setdefault(damaged[0], []).append(str(replica))
        return [
            f"{self.url}: {name} of replica {', '.join(each)} is missing or damaged" for name, each in replicas.items()
        ]

    def announcement(self, parts: Mapping[int, ReplicaFiles]) -> str:
        """Return the line that precedes the download of all files of these replicas' checkpoints."""
        sizes = {file.sha256: file.size for checkpoint in parts.values() for file in checkpoint.values()}
        return f"downloading {self.url}, {sum(sizes.values()) / 2**20:,.1f} MiB"


def _assemble(checkpoint: ReplicaFiles, staging: Path, folder: Path) -> Path:
    """Build a replica's checkpoint folder from the downloaded files, which are named by their hashes.

    Files with equal content become hard links to each other only if they were hard links when they were uploaded.
    """
    shutil.rmtree(folder, ignore_errors=True)
    for name, file in checkpoint.items():
        source = staging / file.sha256
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if file.shared or source.stat().st_nlink == 1:
            link_or_copy(source, folder / name)
        else:
            sync_paths(Path(shutil.copyfile(source, folder / name)))
    return folder


def download_step(
    url: str, step: int | None, take: Callable[[StoredStep], dict[int, Path]], skip: Callable[[str], None]
) -> tuple[StoredStep, dict[int, Path]]:
    """Offer the steps of a URL to ``take``, the newest first, until it returns folders. Raises ConfigError.

    Args:
        url: of a run's checkpoints, or of one step's folder among them, which may be of an abandoned history.
        step: the only step to offer.
        skip: gets the reason for each step that is not offered.
    """
    parent, _, last = url.rstrip("/").rpartition("/")
    one = STEP_NAME.fullmatch(last)
    bucket = Bucket(parent if one else url, "RUN_DIR")
    try:
        if one:
            names = {int(one[1]): last}
        else:
            history = read_history(bucket)
            names = {each: step_name(history, each) for each in steps_of(history, bucket.sizes())}
        for name in (name for each, name in names.items() if step in (None, each)):
            if (index := StepIndex.read(bucket, name)) is None:
                skip(f"{bucket.url}/{name}: its index is missing or damaged")
                continue
            stored = StoredStep(bucket, name, index)
            with stored.held():
                if parts := take(stored):
                    return stored, parts
    except OSError as error:
        raise bucket.refusal("be a bucket that can be downloaded", reason_of(error)) from error
    rule = "have a whole checkpoint" + ("" if step is None else f" of step {step}")
    raise bucket.refusal(rule, f"its steps are {', '.join(map(str, sorted(names))) or 'none'}.")


def download_weights(
    url: str,
    step: int | None,
    staging: Path,
    say: Callable[[str], None],
    needed: Callable[[Path, str], Collection[str] | None] = lambda checkpoint, url: None,
) -> tuple[Path, str]:
    """Download one replica's checkpoint of a step that has the global weights, as ``download_step`` does.

    Args:
        needed: gets a folder with only the checkpoint's small files, and the step's URL. It returns the names of the
            large files to download, or None for all. It may raise ConfigError.

    Returns:
        The checkpoint's folder in ``staging``, and the URL of its step.
    """

    def skip(reason: str) -> None:
        say(f"not exported: {reason}")

    def first_intact(stored: StoredStep) -> dict[int, Path]:
        if stored.index.within_window:
            skip(f"{stored.url}: it was saved within a window")
            return {}
        for replica, files in stored.index.parts.items():
            checkpoint = {replica: files}
            if small := stored.download(checkpoint, staging, lambda *_: False):
                if (names := needed(small[replica], stored.url)) is not None:
                    checkpoint = {replica: {name: files[name] for name in files if name in names or not is_large(name)}}
                say(stored.announcement(checkpoint))
                if whole := stored.download(checkpoint, staging, lambda *_: True):
                    return whole
            skip(stored.problems(checkpoint)[0])
        shutil.rmtree(staging, ignore_errors=True)  # make room for the step before
        return {}

    stored, parts = download_step(url, step, first_intact, skip)
    (checkpoint,) = parts.values()
    return checkpoint, stored.url
