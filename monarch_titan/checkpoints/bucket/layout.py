"""The objects below a run's URL, which are uploaded from the finished checkpoints in the run's folder::

history.json                 the run's starts, which tell the steps of its history from abandoned ones
owner.json                   the start that is training now
step-40.5d0c81f2/<SHA-256>   the files of all replicas, each content once; 5d0c81f2 is the start that saved them
step-40.5d0c81f2.json        the index, which names the files. It is written last and deleted first
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from monarch_titan.checkpoints.bucket.objects import STEP_NAME, Bucket, StoredFile
from monarch_titan.checkpoints.folder.history import RunHistory

HISTORY = "history.json"

OWNER = "owner.json"

ReplicaFiles = dict[str, StoredFile]
"""The files of one replica's checkpoint, with its manifests, by name."""


def read_history(bucket: Bucket) -> RunHistory:
    """Read the history in a bucket. Raises OSError."""
    text = bucket.read(HISTORY)
    return RunHistory() if text is None else RunHistory.parse(text, HISTORY)


def step_name(history: RunHistory, step: int) -> str:
    """Return the name of a step's folder in the bucket."""
    return f"step-{step}.{history.start_of(step).id}"


def complete_steps(listing: Iterable[str]) -> list[tuple[int, str]]:
    """Return the step and the start of each index among the names in a bucket, the newest step first."""
    matches = (STEP_NAME.fullmatch(name.removesuffix(".json")) for name in listing if name.endswith(".json"))
    return sorted(((int(match[1]), match[2]) for match in matches if match), reverse=True)


def steps_of(history: RunHistory, listing: Iterable[str]) -> list[int]:
    """Return the complete steps that a history has not abandoned, the newest first."""
    return [step for step, start in complete_steps(listing) if history.starts and start == history.start_of(step).id]


@dataclass(frozen=True, kw_only=True, slots=True)
class StepIndex:
    """The files of one step."""

    parts: dict[int, ReplicaFiles]
    """Replica -> the files of its checkpoint."""
    outer_step: int
    within_window: bool

    @classmethod
    def read(cls, bucket: Bucket, name: str) -> Self | None:
        """Return the index of a step's folder, or None if it is missing or damaged. Raises OSError."""
        try:
            stored = json.loads(bucket.read(f"{name}.json") or b"")
            parts = {
                int(replica): {name: StoredFile(**file) for name, file in files.items()}
                for replica, files in stored["parts"].items()
            }
            index = cls(parts=parts, outer_step=int(stored["outer_step"]), within_window=stored["within_window"])
        except (ValueError, KeyError, TypeError, AttributeError):
            return None
        paths = {each for files in parts.values() for name, file in files.items() for each in (name, file.sha256)}
        return None if any(path.startswith("/") or ".." in Path(path).parts for path in paths) else index

    def write(self, bucket: Bucket, name: str) -> None:
        """Write the index, which makes the step complete. Raises OSError."""
        bucket.write(f"{name}.json", json.dumps(dataclasses.asdict(self)))


def hashes(files: ReplicaFiles) -> set[str]:
    """Return the hashes of the files of a replica's checkpoint."""
    return {file.sha256 for file in files.values()}
