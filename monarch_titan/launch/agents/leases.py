"""Files through which hosts and controllers coordinate while they have no connection.

A host that may run trainers holds a *lease*, a file in ``hosts/``, and rewrites it while it has no controller. A
controller deletes the file to make the host kill its trainers, or renames it to make them save first. So a host that
can still write checkpoints can also be stopped. Readers only look for changes, because the hosts' clocks may differ.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import threading
from collections.abc import Generator
from enum import Enum
from pathlib import Path

from monarch_titan.launch.agents.ownership import is_copy
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically
from monarch_titan.runtime.tasks import run_in_thread, suspend_running_loop
from monarch_titan.runtime.timeouts import LEASE_RENEWAL_SECONDS, LEASE_SECONDS

logger = logging.getLogger(__name__)

STARTING = "hosts/controller.starting"
"""File that changes for as long as a new controller is not listening yet."""


class LeaseState(Enum):
    """The state of a lease; the value is the suffix of its file."""

    HELD = ".lease"
    ENDING = ".ending"


class SessionLease:
    """The lease of one session between a host and the controller. Calls may block on the file system."""

    def __init__(self, folder: Path, session: str) -> None:
        self._paths = {state: folder / "hosts" / f"{session}{state.value}" for state in LeaseState}
        self._created = False

    @classmethod
    def all(cls, folder: Path) -> list[SessionLease]:
        """Return the leases in a run's folder; none if they were copied from another run."""
        if is_copy(folder):
            return []
        files = map(Path, shared_files.names_in(folder / "hosts"))
        sessions = {file.stem for file in files if file.suffix in {state.value for state in LeaseState}}
        return [cls(folder, session) for session in sessions]

    @contextlib.contextmanager
    def held(self) -> Generator[None]:
        """Create the file and remove it on exit. On a full disk, the host trains without one."""
        try:
            shared_files.refresh(self._paths[LeaseState.HELD].parent)
            self._paths[LeaseState.HELD].write_bytes(_stamp(busy=True))
            self._created = True
        except OSError as error:
            logger.warning("a new controller will not wait for this host: %s", error)
        try:
            yield
        finally:
            self.revoke()

    def renew(self, *, busy: bool = True) -> LeaseState | None:
        """Rewrite the file and return its state, or None if it was revoked. ``busy``: the host has unsaved work."""
        for state, path in self._paths.items():
            shared_files.refresh(path.parent)  # or a renamed file would still open under its old name
            try:
                with path.open("r+b") as file:
                    file.write(_stamp(busy=busy))
            except FileNotFoundError:
                continue
            except OSError:  # an unreachable folder is no reason to stop
                pass
            return state
        return None if self._created else LeaseState.HELD

    @shared_files.without_retries()
    def read(self) -> bytes | None:
        """Return the content: None if there is no file, and empty if it cannot be read."""
        for path in self._paths.values():
            try:
                if (content := shared_files.read_file(path)) is not None:
                    return content
            except OSError:
                return b""
        return None

    def request_end(self) -> None:
        """Ask the host to save a checkpoint and stop its trainers."""
        with contextlib.suppress(OSError):
            self._paths[LeaseState.HELD].rename(self._paths[LeaseState.ENDING])

    def revoke(self) -> None:
        """Delete the file, which tells the host to kill its trainers."""
        for path in self._paths.values():
            shared_files.refresh(path.parent)
            with contextlib.suppress(OSError):
                path.unlink()


def _stamp(*, busy: bool) -> bytes:
    return f"{'busy' if busy else 'idle'} {secrets.token_hex(4)}\n".encode()


async def wait_until_over(leases: list[SessionLease], *, or_idle: bool = False) -> None:
    """Return when each lease is gone or no longer renewed or, with ``or_idle``, its host has nothing left to save."""
    seen: dict[SessionLease, tuple[bytes, float]] = {}
    while True:
        contents = await run_in_thread(lambda: [lease.read() for lease in leases])
        active = False
        for lease, content in zip(leases, contents, strict=True):
            if content is None or (or_idle and content.startswith(b"idle")):
                continue
            before, age = seen.get(lease, (None, 0.0))
            age = age + LEASE_RENEWAL_SECONDS if content == before else 0.0  # a blocked read does not count
            seen[lease] = content, age
            active = active or age < LEASE_SECONDS
        if not active:
            return
        await asyncio.sleep(LEASE_RENEWAL_SECONDS)


def end_previous_run(folder: Path) -> None:
    """Ask the hosts of a previous controller to save and stop, and wait for them. Requires the folder's lock."""
    if not (leases := SessionLease.all(folder)):
        return
    for lease in leases:
        lease.request_end()
    with suspend_running_loop():
        asyncio.run(wait_until_over(leases))
    for lease in leases:
        lease.revoke()


@contextlib.contextmanager
def keeping_hosts(folder: Path) -> Generator[None]:
    """Keep the hosts of a previous controller waiting, however long the checks of a start take."""
    done = threading.Event()

    def renew() -> None:
        while not done.is_set():
            with contextlib.suppress(OSError):  # only runs on clusters have the folder
                write_atomically(folder / STARTING, secrets.token_hex(8))
            done.wait(LEASE_RENEWAL_SECONDS)
        with contextlib.suppress(OSError):
            (folder / STARTING).unlink()

    thread = threading.Thread(target=renew, name="keeping hosts", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@shared_files.without_retries()
def starting_stamp(folder: Path) -> bytes:
    """Return a value that keeps changing while a controller is in ``keeping_hosts``."""
    try:
        return shared_files.read_file(folder / STARTING) or b""
    except OSError:
        return b""
