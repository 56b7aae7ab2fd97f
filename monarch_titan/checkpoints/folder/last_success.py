"""The mark of a start that has done all that follows its last checkpoint: the export, ``on_end`` and the upload."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from monarch_titan.control import events
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically


@dataclass(kw_only=True, slots=True)
class LastSuccess:
    """The end of a start, from its events. It is stored only if the start succeeds, and the next start deletes it."""

    step: int = 0
    resumed: int = 0
    missed_on_end: bool = False
    data_ended: bool = False

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.Resumed():
                self.step = self.resumed = event.step
            case events.ReplicaFinished():
                self.step = event.step
            case events.OnEndMissed():
                self.missed_on_end = True
            case events.DataEnded():
                self.data_ended = True

    def write(self, path: Path) -> None:
        with contextlib.suppress(OSError):  # the next start then repeats the end
            write_atomically(path, json.dumps(dataclasses.asdict(self)))

    @classmethod
    def read(cls, path: Path) -> Self | None:
        with contextlib.suppress(ValueError, TypeError):
            return cls(**json.loads(shared_files.read_file(path) or b""))
        return None
