"""The history of a run: the list of its starts, which is also its identity.

A step belongs to the last start that resumed from an earlier step. So recording a start that resumes from step N
abandons all steps saved after N at once. The folder and the bucket each have the list. Comparing the two lists shows
whether they hold the same run, and which is ahead.
"""

from __future__ import annotations

import dataclasses
import json
import secrets
from dataclasses import dataclass
from typing import Self

LAYOUT = 2
"""The version of this file and of the bucket's layout. The files of layout 1 have no number."""


class HistoryUnreadable(OSError):
    """The file of the starts is damaged, or a newer version has written it."""


class NewerLayout(HistoryUnreadable):
    """A newer version has written the file of the starts."""


def new_id() -> str:
    """Return the id for a start."""
    return secrets.token_hex(4)


@dataclass(frozen=True, kw_only=True, slots=True)
class RunStart:
    """A start of the run, or a return of all its replicas to a checkpoint."""

    id: str
    step: int
    """The step that it resumed from."""
    keep: int
    """Its ``keep_latest_k``."""
    torchtitan: int
    """The layout of its weights. The steps of another layout are the only way back to an older TorchTitan."""
    folder: str = ""
    """Its absolute ``dump_folder``; empty in layout 1."""
    changed: bool = False
    """Whether it trains with other options than those of that step."""
    new_folder: bool = False
    """Whether its folder had no steps."""

    def __post_init__(self) -> None:
        if list(map(type, dataclasses.astuple(self))) != [str, int, int, int, str, bool, bool]:
            raise TypeError(self)


@dataclass(frozen=True, slots=True)
class RunHistory:
    """The starts of a run, the oldest first."""

    starts: tuple[RunStart, ...] = ()

    @classmethod
    def parse(cls, text: bytes, source: object) -> Self:
        """Read the content of the file ``source``. Raises HistoryUnreadable."""
        try:
            stored = json.loads(text)
            if (layout := stored.get("layout", 1)) > LAYOUT:
                raise NewerLayout(f"{source} has layout {layout}, and this version reads up to {LAYOUT}")
            return cls(tuple(RunStart(**start) for start in stored["starts"]))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise HistoryUnreadable(f"{source} is damaged") from error

    def to_json(self) -> str:
        """Return the content of its file."""
        return json.dumps({"layout": LAYOUT, **dataclasses.asdict(self)})

    @property
    def run(self) -> str:
        """The run's id, which is that of its first start; empty before that."""
        return self.starts[0].id if self.starts else ""

    @property
    def ids(self) -> set[str]:
        """The ids of all starts."""
        return {start.id for start in self.starts}

    def then(self, start: RunStart) -> Self:
        """Return the history with one more start."""
        return type(self)((*self.starts, start))

    def missing_in(self, other: RunHistory) -> list[RunStart]:
        """Return the starts that another history lacks."""
        known = other.ids
        return [start for start in self.starts if start.id not in known]

    def is_ours(self, start: RunStart) -> bool:
        """Return whether the last start may delete or replace the steps of an earlier one.

        Both starts must have the same ``dump_folder``. Also, no start after ``start`` may have begun in a folder
        without steps and with changed options, because that may have been an experiment on another machine.
        """
        later = self.starts[self.starts.index(start) + 1 :]
        return start.folder == self.starts[-1].folder and not any(each.changed and each.new_folder for each in later)

    def start_of(self, step: int) -> RunStart:
        """Return the start that has trained a step. Steps from before the first start count for that one."""
        return next((start for start in reversed(self.starts) if start.step < step), self.starts[0])
