"""The file of a run's events, and those who are shown them."""

from __future__ import annotations

import queue
import threading
import traceback
from collections.abc import Callable
from pathlib import Path

from monarch_titan.control.events import Event, ObserverFailed, Step, WriteFailed, to_json
from monarch_titan.errors import one_line

KEEPS_UP_SECONDS = 5.0
"""How long a run that ends waits for those who watch it."""


def _ends_within_a_line(path: Path) -> bool:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 1))
        return file.read() not in (b"", b"\n")


class EventLog:
    """Writes events to ``events.jsonl`` and shows them to others, all of them in order.

    Who *reacts* is called at once, in the controller's thread, may log what follows from an event, and must not fail or
    take long. Who *watches* has a thread of its own: if it raises or does not keep up, it is shown nothing more, an
    event names it, and training never notices.

    What a full disk refuses is kept in memory and written before the next event that it takes; of steps, which are most
    events, no more than ``KEPT`` bytes.
    """

    KEPT = 64 * 2**20

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)
        self._reacting: list[Callable[[Event], None]] = []
        self._watching: list[_Watcher] = []
        # A run that ended on a full disk may have left half a line.
        self._unwritten = bytearray(b"\n" if _ends_within_a_line(path) else b"")
        self._refused = False

    def __call__(self, event: Event) -> None:
        if len(self._unwritten) < self.KEPT or not isinstance(event, Step):
            self._unwritten += (to_json(event) + "\n").encode()
        refused = self._write()
        for watcher in list(self._watching):
            watcher.events.put(event)
            if watcher.error:
                self._leave(watcher, watcher.error)
        for react in self._reacting:
            react(event)
        if refused is not None and not self._refused:
            self._refused = True
            self(WriteFailed(replica=None, step=0, error=refused))
        self._refused = refused is not None

    def _write(self) -> str | None:
        """Write what is not written yet; why that failed, if it did."""
        try:
            while self._unwritten:
                del self._unwritten[: self._file.write(self._unwritten)]
        except OSError as error:
            return error.strerror
        return None

    def react(self, observer: Callable[[Event], None]) -> None:
        """Call one more, after the others that do."""
        self._reacting.append(observer)

    def watch(self, observer: Callable[[Event], None]) -> None:
        """Show events to one more on a thread of its own."""
        self._watching.append(_Watcher(observer))

    def part(self) -> None:
        """Take leave of those who have failed or do not keep up; called before the last event of a run."""
        for watcher in list(self._watching):
            if error := watcher.wait():
                self._leave(watcher, error)

    def _leave(self, watcher: _Watcher, error: str) -> None:
        self._watching.remove(watcher)
        watcher.events.put(None)
        self(ObserverFailed(observer=watcher.name, error=error))

    def close(self) -> None:
        """Return when all who watch have seen the last event, or have had the time to."""
        for watcher in self._watching:
            watcher.wait()
            watcher.events.put(None)
        self._file.close()


class _Watcher:
    """An observer and its thread."""

    def __init__(self, observer: Callable[[Event], None]) -> None:
        self.events: queue.Queue[Event | None] = queue.Queue()
        """None: there will be no more."""
        self.name = getattr(observer, "__qualname__", type(observer).__qualname__)
        self.error = ""
        """What it has raised."""
        self._observer = observer
        threading.Thread(target=self._watch, name=f"observer {self.name}", daemon=True).start()

    def _watch(self) -> None:
        while (event := self.events.get()) is not None:
            if not self.error:
                try:
                    self._observer(event)
                except Exception as error:  # noqa: BLE001 (of whoever watches)
                    traceback.print_exc()
                    self.error = one_line(error)
            self.events.task_done()

    def wait(self) -> str:
        """Return once it has seen all events or its time is up; why it is to be shown nothing more, if so."""
        with self.events.all_tasks_done:
            seen = lambda: not self.events.unfinished_tasks  # noqa: E731
            in_time = self.events.all_tasks_done.wait_for(seen, KEEPS_UP_SECONDS)
            behind = self.events.unfinished_tasks
        return self.error or ("" if in_time else f"it is {behind} events behind")
