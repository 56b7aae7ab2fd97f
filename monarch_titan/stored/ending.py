"""The end of a run that monarch-titan 0.7.0 or an earlier release has trained, which only its events tell."""

from __future__ import annotations

import contextlib
import re

from monarch_titan.checkpoints.folder.last_success import LastSuccess
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.control import events

TELLING = re.compile(r'"event": ?"(run_\w+ed|resumed|replica_finished|on_end_missed|data_ended)"')


def success_in_events(run: RunFolder) -> LastSuccess | None:
    """Return the end of the last start, if that has succeeded."""
    last = LastSuccess()
    counts_data = has_succeeded = False
    with contextlib.suppress(FileNotFoundError), run.events.open(encoding="utf-8", errors="replace") as lines:
        for line in filter(TELLING.search, lines):
            with contextlib.suppress(ValueError, TypeError):  # a killed controller leaves half a line
                event = events.from_json(line.lstrip("\ufeff\0"))
                if isinstance(event, events.RunStarted):
                    last = LastSuccess()
                    counts_data = bool(event.step_batches)
                last(event)
                has_succeeded = isinstance(event, events.RunFinished) and event.status == "succeeded"
    last.data_ended &= counts_data  # before 0.7.0, the data ended with the first rank that had none
    return last if has_succeeded else None
