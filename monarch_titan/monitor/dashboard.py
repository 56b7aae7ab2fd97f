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
from monarch_titan.monitor.dashboard_data import PageData
from monarch_titan.monitor.event_file import BLOCK, EventFile
from monarch_titan.monitor.report import read_run
from monarch_titan.runtime.file_io import COLOURS, read_tail

POLL_SECONDS = 0.25

PUBLISH_SECONDS = 0.5
"""Shortest interval between two states. One that takes long to make comes only after ``REST`` times as long."""

REST = 5

REFRESH_SECONDS = 5.0
"""Interval between two states of a running run without events, whose speed is then out of date."""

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
        lives: returns whether the run is still running, or None if that is unknown.
    """

    daemon_threads = True

    def __init__(self, run_dir: Path, host: str, port: int, lives: Callable[[], bool | None]) -> None:
        self.address_family = AF_INET6 if ":" in host else AF_INET
        super().__init__((host, port), _Handler)
        self.run_dir = run_dir
        self.token = secrets.token_hex(16)
        self._lives = lives
        self.loopback_only = host in LOOPBACK
        self._has_state = threading.Event()
        self._state = '{"live":true}', ""
        self._published_at = self._rests_until = 0.0
        threading.Thread(target=self._follow, name="events", daemon=True).start()

    @property
    def url(self) -> str:
        host, port = self.server_address[:2]
        return f"http://{f'[{host!s}]' if ':' in str(host) else host}:{port}/{self.token}/"

    def state(self) -> tuple[str, str]:
        """Return the newest state as JSON, and its tag."""
        self._has_state.wait(FIRST_STATE_SECONDS)
        return self._state

    def _follow(self) -> None:
        try:
            while True:
                with (
                    contextlib.suppress(OSError),
                    contextlib.closing(EventFile(RunFolder(self.run_dir).events)) as file,
                ):
                    self._follow_file(file, PageData())
                self._publish(PageData())  # until the folder has a run again
                time.sleep(PUBLISH_SECONDS)
        finally:  # after an error here, the last state would look current for ever
            self.shutdown()

    def _follow_file(self, file: EventFile, history: PageData) -> None:
        """Publish the state of a file until another takes its place."""
        summary = history.summary
        has_changed = True
        while True:
            was_alive = summary.is_alive
            try:
                summary.is_alive = self._lives()  # before the events, or a run that ends in between would seem killed
                if file.is_replaced:
                    return
                for event in file.new():
                    history(event)
                    has_changed = True
                    if time.monotonic() > self._rests_until and file.size - file.read > BLOCK:  # not just a new line
                        self._publish(history, read=file.read / file.size)
            except OSError:  # the folder cannot be read for now
                summary.is_alive = None
            is_old = summary.is_running and time.monotonic() > self._published_at + REFRESH_SECONDS
            has_changed = has_changed or is_old or summary.is_alive != was_alive
            if has_changed and time.monotonic() > self._rests_until:
                self._publish(history)
                has_changed = False
            time.sleep(POLL_SECONDS)

    def _publish(self, history: PageData, read: float = 1.0) -> None:
        began = time.monotonic()
        self._state = as_json(history, self.run_dir, live=True, read=read), f'"{secrets.token_hex(8)}"'
        self._has_state.set()
        self._published_at = time.monotonic()
        self._rests_until = self._published_at + max(PUBLISH_SECONDS, REST * (self._published_at - began))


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
            self._send(page(self._dashboard.state()[0]).encode(), "text/html")
        elif route == "/state":
            self._state()
        elif log := LOG.fullmatch(route):
            self._log(self._dashboard.run_dir / log[1])
        else:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _send(self, content: bytes, kind: str, tag: str = "") -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Content-Security-Policy", CONTENT_SECURITY_POLICY)
        if tag:
            self.send_header("ETag", tag)
        self.end_headers()
        with contextlib.suppress(ConnectionError):  # the tab was closed
            self.wfile.write(content)

    def _state(self) -> None:
        """Answer at once. A browser opens only six connections to a server, so no tab may keep one."""
        state, tag = self._dashboard.state()
        if self.headers.get("If-None-Match") == tag:
            self.send_response(HTTPStatus.NOT_MODIFIED)
            self.end_headers()
        else:
            self._send(state.encode(), "application/json", tag)

    def _log(self, path: Path) -> None:
        try:
            self._send(COLOURS.sub("", read_tail(path, LOG_BYTES).decode(errors="replace")).encode(), "text/plain")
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


def as_json(history: PageData, run_dir: Path, *, live: bool = False, read: float = 1.0) -> str:
    """Serialize the state of a run for the page.

    Args:
        live: whether a server sends updates.
        read: share of the event file read so far.
    """
    return json.dumps(history.page(run_dir) | {"live": live, "read": read}, separators=(",", ":"))


def static_page(run_dir: Path) -> str:
    """Return a static page of the last run in a folder. Raises ConfigError if there is none."""
    history = PageData()
    read_run(run_dir, history, history.summary)
    return page(as_json(history, run_dir))
