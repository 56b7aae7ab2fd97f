"""The process that moves one host's share of a checkpoint between the run's folder and its bucket.

Its argument is the file of a ``TransferShare``. It prints an empty line for each block, and at its end a
``TransferResult``.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from setproctitle import setproctitle

from monarch_titan.checkpoints.bucket.layout import read_history
from monarch_titan.checkpoints.bucket.objects import Bucket, BucketError, StoredFile
from monarch_titan.errors import ConfigError, reason_of
from monarch_titan.runtime import shared_files, stop_signals, tasks
from monarch_titan.runtime.file_io import link_or_copy, sync_paths, write_atomically
from monarch_titan.runtime.timeouts import BUCKET_PROBE_SECONDS, EXIT_CODE_SECONDS, MOVER_SILENCE_SECONDS

COMMAND = (sys.executable, "-m", "monarch_titan.checkpoints.bucket.mover")

NICENESS = 10
"""Lowers the CPU priority of this process, so that the trainers on its host come first."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ObjectContent:
    """One object, and the files that have or get its bytes."""

    size: int
    sha256: str
    paths: list[str]


@dataclass(frozen=True, kw_only=True, slots=True)
class TransferShare:
    """The work of one process."""

    url: str
    run: str
    """The id of the run that is expected at the URL. A host checks it, because with other client settings the same URL
    could lead to another server."""
    step_name: str
    upload: bool
    contents: list[ObjectContent]

    def write(self, path: Path) -> None:
        """Write the share's file. Raises OSError."""
        path.parent.mkdir(exist_ok=True)
        write_atomically(path, json.dumps(dataclasses.asdict(self)))

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a share's file. Raises OSError."""
        stored = json.loads(path.read_bytes())
        stored["contents"] = [ObjectContent(**each) for each in stored["contents"]]
        return cls(**stored)


@dataclass(frozen=True, kw_only=True, slots=True)
class TransferResult:
    """The hashes of the contents that have arrived, those of the damaged ones, and why the others have not."""

    arrived: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    error: str = ""


async def run_mover(path: Path) -> TransferResult:
    """Move the share in a file with a new process on this host. Cancelling kills it."""
    pipe = asyncio.subprocess.PIPE
    try:  # in a session of its own, so that Ctrl-C reaches only the controller
        process = await asyncio.create_subprocess_exec(*COMMAND, path, stdin=pipe, stdout=pipe, start_new_session=True)
    except OSError as error:
        return TransferResult(error=reason_of(error))
    assert process.stdout is not None
    try:
        while line := await asyncio.wait_for(process.stdout.readline(), MOVER_SILENCE_SECONDS):
            with contextlib.suppress(ValueError, TypeError):  # a block has moved, or a library has printed it
                outcome = TransferResult(**json.loads(line))
                await process.wait()
                return outcome
        return TransferResult(error=f"the transfer has ended with code {await process.wait()}")
    except TimeoutError:
        return TransferResult(error=f"the transfer has moved nothing for {MOVER_SILENCE_SECONDS:g} s")
    except ValueError as error:  # a line is too long
        return TransferResult(error=reason_of(error))
    finally:
        with contextlib.suppress(ProcessLookupError, TimeoutError):  # a hung disk can delay its exit
            process.kill()
            await asyncio.wait_for(process.wait(), EXIT_CODE_SECONDS)


def move_share(path: Path, on_block: Callable[[], object] = lambda: None) -> TransferResult:
    """Move the share in a file in this process, and compare each content with its hash on the way."""
    outcome = TransferResult()

    def move(file: StoredFile) -> bool:
        paths = list(map(Path, files[file]))
        for announced in paths[:1] if share.upload else {each.parent for each in paths}:
            shared_files.wait_for(announced)
        if share.upload:
            intact = bucket.put(paths[0], share.step_name, file)
        else:
            staged = path.with_name(f"{path.stem}-{file.sha256}")  # a host that was given up may still be writing
            if intact := bucket.get(staged, share.step_name, file):
                _place(staged, paths, on_block)
        if intact:
            outcome.arrived.append(file.sha256)
        else:
            outcome.damaged.append(file.sha256)
        on_block()
        return intact

    try:
        shared_files.refresh_from_root(path.parent)
        shared_files.wait_for(path)
        share = TransferShare.read(path)
        bucket = Bucket(share.url, on_block=on_block)
        if read_history(bucket.with_timeout(BUCKET_PROBE_SECONDS)).run != share.run:
            raise BucketError("the run is not there")
        files = {StoredFile(size=each.size, sha256=each.sha256, shared=False): each.paths for each in share.contents}
        bucket.transfer(move, files)
    except (OSError, ConfigError) as error:
        return dataclasses.replace(outcome, error=reason_of(error))
    return outcome


def _place(staged: Path, paths: list[Path], on_file: Callable[[], object]) -> None:
    """Give a verified file its names. A damaged file is replaced at once, and its other links keep their bytes."""
    for path in paths:
        link = path.with_name(f"__{staged.name}")
        link_or_copy(staged, link)
        link.rename(path)
        sync_paths(path.parent)
        on_file()
    staged.unlink()


def _end_with_parent() -> None:
    os.read(0, 1)  # the parent holds the other end, and writes nothing
    os._exit(1)


def main(path: str) -> None:
    setproctitle("monarch-titan: transfer")
    for number in stop_signals.ALL:
        signal.signal(number, signal.SIG_IGN)  # a scheduler signals all processes, and the controller decides
    os.nice(NICENESS)
    tasks.start(_end_with_parent)
    outcome = move_share(Path(path), on_block=lambda: os.write(1, b"\n"))
    print(f"\n{json.dumps(dataclasses.asdict(outcome))}", flush=True)
    os._exit(0)  # a client's exit handlers may wait for a bucket that does not answer


if __name__ == "__main__":
    main(sys.argv[1])
