"""The failure that has ended the last start, so that a scheduler's retries do not train up to it for ever."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically


@dataclass(frozen=True, kw_only=True, slots=True)
class LastFailure:
    """The content of ``RunFolder.last_failure``."""

    reason: str
    place: str
    """The step or the batch."""
    is_repeated: bool
    """Whether the start before it has ended there too."""
    job: str
    """The scheduler's job that the controller ran in, if any."""
    time: float
    """Seconds since the epoch."""

    @classmethod
    def read(cls, path: Path) -> Self | None:
        """Return None if the file is missing or unreadable, because that must not keep a run from starting."""
        try:
            return cls(**json.loads(shared_files.read_file(path) or b""))
        except (OSError, ValueError, TypeError):
            return None

    def write(self, path: Path) -> None:
        """Write the file if the disk allows it. An error must not hide the failure itself."""
        with contextlib.suppress(OSError):
            write_atomically(path, json.dumps(dataclasses.asdict(self)))
