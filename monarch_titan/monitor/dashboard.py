"""Serves the page of a run, which follows it as its events are written.

The page of a run as one file: nothing in it is loaded from elsewhere.
"""

from __future__ import annotations

import contextlib
import json
import re
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socket import AF_INET, AF_INET6

from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.history import History

LOOK_SECONDS = 0.25

TELL_SECONDS = 1.0
"""How often those who look are told something new while a long file is read, and that the line is there without."""

SILENCE_SECONDS = 10.0

FIRST_SECONDS = 2.0
"""How long the page may wait for something to show."""

LOG = re.compile(r"/logs/((?:replica|spare)_\d+/[\w.]+\.log)")

LOG_BYTES = 256 * 2**10
"""Of the end of a log."""

ALLOWED = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; img-src data:"
"""What the page may load: itself."""

LOOPBACK = ("127.0.0.1", "localhost", "::1")


class Dashboard(ThreadingHTTPServer):
    """One run's page. Raises OSError where the address cannot be had.

    Args:
        lives: whether the run goes on.
    """

    daemon_threads = True

    def __init__(self, run_dir: Path, host: str, port: int, lives: Callable[[], bool]) -> None:
        self.address_family = AF_INET6 if ":" in host else AF_INET
        super().__init__((host, port), _Handler)
        self.run_dir, self._lives, self.only_here = run_dir, lives, host in LOOPBACK
        self._changed = threading.Condition()
        self._state, self._version = "{}", 0
        threading.Thread(target=self._follow, name="events", daemon=True).start()

    @property
    def url(self) -> str:
        """Where the page is."""
        host, port = self.server_address[:2]
        return f"http://{f'[{host!s}]' if ':' in str(host) else host}:{port}/"

    def state(self, known: int = 0, timeout: float | None = None) -> tuple[str, int]:
        """The present state in JSON and its version, as soon as it is newer than the one that is known."""
        with self._changed:
            self._changed.wait_for(lambda: self._version > known, timeout)
            return self._state, self._version

    def _follow(self) -> None:
        history, lived = History(), None
        path = self.run_dir / "events.jsonl"
        file = EventFile(path)
        self._tell(history, self._lives(), 0.0)
        told = time.monotonic()
        while True:
            lives, new = self._lives(), False
            for event in file.new():
                history(event)
                new = True
                if time.monotonic() > told + TELL_SECONDS:
                    self._tell(history, lives, file.read / max(1, path.stat().st_size))
                    told = time.monotonic()
            if new or lives != lived:
                self._tell(history, lives)
                lived, told = lives, time.monotonic()
            time.sleep(LOOK_SECONDS)

    def _tell(self, history: History, lives: bool, read: float = 1.0) -> None:
        state = as_json(history, self.run_dir, lives=lives, live=True, read=read)
        with self._changed:
            self._state, self._version = state, self._version + 1
            self._changed.notify_all()


class _Handler(BaseHTTPRequestHandler):
    @property
    def _dashboard(self) -> Dashboard:
        assert isinstance(self.server, Dashboard)
        return self.server

    def do_GET(self) -> None:
        name = self.headers.get("Host", "").rpartition(":")[0].strip("[]") or self.headers.get("Host", "")
        if self._dashboard.only_here and name not in LOOPBACK:
            # A page from elsewhere may have had its name lead here, to read what only this machine's users may.
            self.send_error(HTTPStatus.FORBIDDEN, "this page is for localhost")
        elif self.path.partition("?")[0] == "/":
            self._send(page(self._dashboard.state(0, FIRST_SECONDS)[0]).encode(), "text/html")
        elif self.path == "/events":
            self._events()
        elif log := LOG.fullmatch(self.path):
            self._log(self._dashboard.run_dir / log[1])
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _head(self, kind: str) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Content-Security-Policy", ALLOWED)

    def _send(self, content: bytes, kind: str) -> None:
        self._head(kind)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def _events(self) -> None:
        self._head("text/event-stream")
        self.end_headers()
        version = 0
        while True:
            state, newest = self._dashboard.state(version, SILENCE_SECONDS)
            try:
                self.wfile.write(f"data: {state}\n\n".encode() if newest > version else b":\n\n")
            except OSError:  # nobody looks any more
                return
            version = newest

    def _log(self, path: Path) -> None:
        try:
            with path.open("rb") as file:
                file.seek(max(0, path.stat().st_size - LOG_BYTES))
                self._send(file.read(), "text/plain")
        except FileNotFoundError:
            self.send_error(HTTPStatus.NOT_FOUND)

    def log_message(self, format: str, *args: object) -> None:
        """Say nothing: the terminal is for the user."""


EMPTY = '<script type="application/json" id="run">{}</script>'


def page(state: str) -> str:
    """The page that shows a state, see ``as_json``."""
    template = Path(__file__).with_name("page.html").read_text(encoding="utf-8")
    before, after = template.split(EMPTY)
    # In a script element, "<" could end it, or begin a comment.
    return f"{before}{EMPTY.replace('{}', state.replace('<', chr(92) + 'u003c'))}{after}"


def as_json(history: History, run_dir: Path, *, lives: bool = False, live: bool = False, read: float = 1.0) -> str:
    """The state of a run as the page is given it.

    Args:
        lives: whether the run goes on.
        live: whether there is a server that tells of what follows.
        read: how much of its events has been read.
    """
    return json.dumps(history.page(run_dir, lives=lives) | {"live": live, "read": read}, ensure_ascii=False)


def of_folder(run_dir: Path, *, lives: bool) -> str:
    """The page of the last run in a folder, to be kept. Raises OSError where there is none."""
    history = History()
    with contextlib.closing(EventFile(run_dir / "events.jsonl")) as file:
        for event in file.rest():
            history(event)
    return page(as_json(history, run_dir, lives=lives))
