"""Real stores and slots for tests, and a line between two ends that can delay and damage what it carries."""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
import threading
import time

import pytest

from monarch_titan.host.services import HostServer
from monarch_titan.rank.context import ReplicaContext
from monarch_titan.snapshots.store import SnapshotStore
from monarch_titan.snapshots.store_client import RankSlots
from monarch_titan.upstream import LOOPBACK

SECRET = "the secret of this run"


@pytest.fixture
def new_store(monkeypatch):
    """Return a function that makes a host's server with its store. Trainers that are built next run on that host."""
    with contextlib.ExitStack() as stack:

        def new(shared=False, free=2**32):
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))  # socket paths must be short
            monkeypatch.setenv("XDG_RUNTIME_DIR", folder)
            server = HostServer(folder, SnapshotStore(shared=shared, available=lambda: free))
            return stack.enter_context(contextlib.closing(server))

        yield new


def slots_in(store, replica=0, rank=0, secret=SECRET, **options):
    """Return the slots of a rank that keeps copies."""
    slots = RankSlots(store.path, replica, rank, hostname=LOOPBACK, secret=secret, **options)
    slots.keeps_copies = True
    return slots


def context_of(replica=0, **fields):
    """Return the context of a replica's only rank."""
    place = {"lighthouse": "", "lighthouse_attempt": 0, "hostname": LOOPBACK, "dump_folder": "", "secret": SECRET}
    return ReplicaContext(**{"replica": replica, "attempt": 0, "rank": 0, "report": lambda _: None} | place | fields)


def memory_bytes(server):
    """Return the bytes of memory that the files of a server's store take."""
    with server.store._lock:
        return sum(512 * os.fstat(file.descriptor).st_blocks for file in server.store._files.values())


def until(condition, seconds=60):
    """Return as soon as a condition holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


class Line:
    """Carries connections to a port on loopback. ``change`` may alter each piece of the answers; ``heard`` has all
    pieces, and ``asked`` those of the requests."""

    def __init__(self, port, change=lambda piece: piece):
        self._target, self._change, self.heard, self.asked = port, change, [], []
        self._listener = socket.create_server((LOOPBACK, 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, there = self._listener.accept()[0], socket.create_connection((LOOPBACK, self._target))
                for ends in (
                    (client, there, lambda piece: self.asked.append(piece) or piece),
                    (there, client, self._change),
                ):
                    threading.Thread(target=self._carry, args=ends, daemon=True).start()

    def _carry(self, source, target, change):
        with contextlib.suppress(OSError):
            while piece := source.recv(2**16):
                self.heard.append(piece)
                target.sendall(change(piece))
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._listener.close()
