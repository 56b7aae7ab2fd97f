"""Calls and constants of Linux that Python has only if it was built against recent headers.

conda-forge's builds, and older ones of uv, are made for Linux 3.10. The C library of the host is always recent enough,
because torch's wheels need glibc 2.28.
"""

from __future__ import annotations

import ctypes
import functools
import os

LISTEN_BACKLOG = 4096
"""In place of ``socket.SOMAXCONN``, which is 128 in those builds."""

_PIDFD_OPEN = 434
"""The number of the system call on x86-64 and on ARM. glibc has a function for it only from 2.36 on."""

_MFD_CLOEXEC = 1


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits. Raises OSError, such as ProcessLookupError."""
    return _checked(_libc().syscall(ctypes.c_long(_PIDFD_OPEN), ctypes.c_long(pid), ctypes.c_long(0)))


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, which other programs do not inherit. Raises OSError."""
    return _checked(_libc().memfd_create(name.encode(), _MFD_CLOEXEC))


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _checked(descriptor: int) -> int:
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor
