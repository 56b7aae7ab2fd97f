"""The time for which a run has trained in its earlier starts."""

from __future__ import annotations

import contextlib
from pathlib import Path

from monarch_titan.control import events
from monarch_titan.monitor.event_file import EventFile


def training_time(path: Path, *, enough: float) -> float:
    """Return the seconds from the first to the last step of each start in ``events.jsonl``, up to ``enough``.

    The file is read only that far. The result is also ``enough`` if the file lacks the run's first steps, as in a new
    folder that resumes from a bucket.
    """
    seconds = 0.0
    has_steps = False
    last_time = None
    with contextlib.suppress(OSError), contextlib.closing(EventFile(path, merge_steps=False)) as file:
        for event in file.rest():
            match event:
                case events.RunStarted():
                    last_time = None
                case events.Resumed() if event.step and not has_steps:
                    break
                case events.Step():
                    has_steps = True
                    seconds += 0.0 if last_time is None else event.time - last_time
                    last_time = event.time
            if seconds >= enough:
                break
    return min(max(0.0, seconds), enough) if has_steps else enough
