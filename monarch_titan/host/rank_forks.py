"""Lets a rank fork its dataloader workers, as under torchrun, so that they need no pickling and keep all patches.

Monarch allows a fork that neither uses nor finalizes Monarch's state, and ends with ``os._exit``, as workers do.
"""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import socket
import stat
import tempfile

from monarch_titan import upstream
from monarch_titan.runtime import stop_signals


def allow_forks() -> None:
    """Restore Python's default way to start processes."""
    rank = os.getpid()

    def detach() -> None:
        gc.freeze()  # the finalizers of inherited garbage would wait for threads that a fork lacks
        if os.getppid() != rank:
            return
        _drop_connections()
        upstream.forget_thread_pools()

    os.register_at_fork(after_in_child=detach)
    upstream.after_worker_signal_handlers(stop_signals.defer_to_owner)
    multiprocessing.set_start_method(None, force=True)  # a user's module may still choose one
    multiprocessing.set_forkserver_preload(["monarch_titan.host.dataloader_worker"])
    # Use the run's socket folder: a killed trainer cannot clean up, and socket paths must be short.
    sockets = tempfile.mkdtemp(prefix="pymp-", dir=os.environ["XDG_RUNTIME_DIR"])
    multiprocessing.current_process()._config["tempdir"] = sockets  # type: ignore[attr-defined]


def _drop_connections() -> None:
    """Replace the sockets that a fork has inherited with a closed connection.

    While the fork holds a duplicate of a socket, the peer does not notice that the rank has closed it.
    """
    closed, other_end = socket.socketpair()
    other_end.close()
    with closed:
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):  # the descriptor of the listing is gone
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode) and _has_address(descriptor):
                    os.dup2(closed.fileno(), descriptor, inheritable=False)  # its owner may still close the number


def _has_address(descriptor: int) -> bool:
    """Return False for a socket pair, such as a ``multiprocessing.Pipe``."""
    # With this flag, Python leaves the blocking mode alone, which the rank's socket shares.
    with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=os.dup(descriptor)) as duplicate:
        return bool(duplicate.getsockname() or duplicate.getpeername())
