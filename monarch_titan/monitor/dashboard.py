"""The dashboard of a run: one self-contained HTML page, served with live updates or saved as a file."""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socket import AF_INET, AF_INET6

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.monitor.event_file import EventFile
from monarch_titan.monitor.history import PageData
from monarch_titan.runtime.files import read_tail

POLL_SECONDS = 0.25

PUBLISH_SECONDS = 1.0
"""Interval between updates to browsers while a long event file is being read."""

HEARTBEAT_SECONDS = 10.0
"""Interval between heartbeats on an idle event stream."""

FIRST_STATE_SECONDS = 2.0
"""Maximum time that a page request waits for the first state."""

LOG = re.compile(r"/logs/((?:replica|spare)_\d+/[\w.]+\.log)")

LOG_BYTES = 256 * 2**10
"""Bytes served from the end of a log."""

CONTENT_SECURITY_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; img-src data:"
)
"""Forbids the page to load external resources."""

LOOPBACK = ("127.0.0.1", "localhost", "::1")

STATE_ELEMENT = '<script type="application/json" id="run">{}</script>'


class Dashboard(ThreadingHTTPServer):
    """Serves one run's page. Raises OSError if the address cannot be bound.

    Every path begins with a random token, because any user of this machine can connect.

    Args:
        lives: returns whether the run is still running.
    """

    daemon_threads = True

    def __init__(self, run_dir: Path, host: str, port: int, lives: Callable[[], bool]) -> None:
        self.address_family = AF_INET6 if ":" in host else AF_INET
        super().__init__((host, port), _Handler)
        self.run_dir = run_dir
        self.token = secrets.token_hex(16)
        self._lives = lives
        self.loopback_only = host in LOOPBACK
        self._changed = threading.Condition()
        self._state = "{}"
        self._version = 0
        threading.Thread(target=self._follow, name="events", daemon=True).start()

    @property
    def url(self) -> str:
        host, port = self.server_address[:2]
        return f"http://{f'[{host!s}]' if ':' in str(host) else host}:{port}/{self.token}/"

    def state(self, known: int = 0, timeout: float | None = None) -> tuple[str, int]:
        """Wait for a version newer than ``known``, or the timeout. Returns the state as JSON and its version."""
        with self._changed:
            self._changed.wait_for(lambda: self._version > known, timeout)
            return self._state, self._version

    def _follow(self) -> None:
        history = PageData()
        was_alive = None
        path = RunFolder(self.run_dir).events
        file = EventFile(path)
        self._publish(history, self._lives(), 0.0)
        published_at = time.monotonic()
        while True:
            with contextlib.suppress(OSError):  # the page stays as it is until the folder can be read again
                lives = self._lives()
                new = False
                for event in file.new():
                    history(event)
                    new = True
                    if time.monotonic() > published_at + PUBLISH_SECONDS:
                        self._publish(history, lives, file.read / max(1, path.stat().st_size))
                        published_at = time.monotonic()
                if new or lives != was_alive:
                    self._publish(history, lives)
                    was_alive = lives
                    published_at = time.monotonic()
            time.sleep(POLL_SECONDS)

    def _publish(self, history: PageData, lives: bool, read: float = 1.0) -> None:
        state = as_json(history, self.run_dir, lives=lives, live=True, read=read)
        with self._changed:
            self._state = state
            self._version += 1
            self._changed.notify_all()


class _Handler(BaseHTTPRequestHandler):
    error_content_type = "text/plain"
    error_message_format = "%(code)d: %(message)s\n"

    @property
    def _dashboard(self) -> Dashboard:
        assert isinstance(self.server, Dashboard)
        return self.server

    def do_GET(self) -> None:
        name = self.headers.get("Host", "").rpartition(":")[0].strip("[]") or self.headers.get("Host", "")
        token, slash, rest = self.path.partition("?")[0].removeprefix("/").partition("/")
        route = slash + rest
        if self._dashboard.loopback_only and name not in LOOPBACK:
            # DNS rebinding: another site could point its name here to read data meant for local users only.
            self.send_error(HTTPStatus.FORBIDDEN, "this page is for localhost")
        elif not secrets.compare_digest(token.encode(), self._dashboard.token.encode()):
            self.send_error(HTTPStatus.FORBIDDEN, "open the whole URL that monarch-titan dashboard has printed")
        elif not route:  # the page's links are relative
            self.send_response(HTTPStatus.FOUND)
            self.send_header("Location", f"{token}/")
            self.end_headers()
        elif route == "/":
            self._send(page(self._dashboard.state(0, FIRST_STATE_SECONDS)[0]).encode(), "text/html")
        elif route == "/events":
            self._events()
        elif log := LOG.fullmatch(route):
            self._log(self._dashboard.run_dir / log[1])
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _head(self, kind: str) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Content-Security-Policy", CONTENT_SECURITY_POLICY)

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
            state, newest = self._dashboard.state(version, HEARTBEAT_SECONDS)
            try:
                self.wfile.write(f"data: {state}\n\n".encode() if newest > version else b":\n\n")
            except OSError:  # the browser has disconnected
                return
            version = newest

    def _log(self, path: Path) -> None:
        try:
            self._send(read_tail(path, LOG_BYTES), "text/plain")
        except FileNotFoundError:
            self.send_error(HTTPStatus.NOT_FOUND)

    def log_message(self, format: str, *args: object) -> None:
        """Keep the request log off the user's terminal."""


def page(state: str) -> str:
    """Return the HTML page for a state from ``as_json``."""
    template = Path(__file__).with_name("page.html").read_text(encoding="utf-8")
    before, after = template.split(STATE_ELEMENT)
    # In a script element, "<" could end it, or begin a comment.
    return f"{before}{STATE_ELEMENT.replace('{}', state.replace('<', chr(92) + 'u003c'))}{after}"


def as_json(history: PageData, run_dir: Path, *, lives: bool = False, live: bool = False, read: float = 1.0) -> str:
    """Serialize the state of a run for the page.

    Args:
        lives: whether the run is still running.
        live: whether a server sends updates.
        read: share of the event file read so far.
    """
    return json.dumps(history.page(run_dir, lives=lives) | {"live": live, "read": read})


def static_page(run_dir: Path, *, lives: bool) -> str:
    """Return a static page of the last run in a folder. Raises OSError if there is none."""
    history = PageData()
    with contextlib.closing(EventFile(RunFolder(run_dir).events)) as file:
        for event in file.rest():
            history(event)
    return page(as_json(history, run_dir, lives=lives))
