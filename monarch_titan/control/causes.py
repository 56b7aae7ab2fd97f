"""Tells from the text of a failure whether waiting or other hosts can help. Torch raises most as RuntimeError."""

from __future__ import annotations

import errno
import re
from enum import Enum, auto

REPEATED = "a replica failed there again and again"


class Kind(Enum):
    """The probable origin of a failure."""

    MISTAKE = auto()
    """The user's code or data, and whatever is not recognised."""
    UNCLEAR = auto()
    """A crash or a hang, which a host can cause as well as the code."""
    GPU_ERROR = auto()
    """The same, but reported by a GPU's runtime."""
    GPU_FAULT = auto()
    """A fault that a GPU has reported about itself."""
    OUTAGE = auto()
    """Storage, the network or a service."""
    NO_HOSTS = auto()
    """A lost host, or too few replicas with hosts."""


_NUMBERS = (
    *(errno.EIO, errno.ESTALE, errno.EREMOTEIO, errno.ENOSPC, errno.EDQUOT, errno.ENOTCONN, errno.ESHUTDOWN),
    *(errno.ETIMEDOUT, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH),
)

_PATTERNS = {
    Kind.MISTAKE: r"[Oo]ut of memory|OutOfMemory|OOMKilled|device-side assert",
    Kind.GPU_FAULT: (
        r"\bECC\b|\bXid\b|\bRAS\b|uncorrectable|fallen off the bus|GPU is lost|GPU Hang|HW Exception"
        r"|busy or unavailable|no (CUDA|ROCm)-capable device|No (CUDA|HIP) GPUs"
    ),
    Kind.OUTAGE: (
        rf"\[Errno ({'|'.join(map(str, _NUMBERS))})\]|Input/output error|Stale file handle"
        r"|Connect\w*Error|(Connect|Read|FS|Server)Timeout|ChunkedEncoding|IncompleteRead|ProtocolError|ReadError"
        r"|ServerDisconnected|Temporary failure in name|Too Many Requests|Server Error|Service ?Unavailable|SlowDown"
        r"|Bad Gateway|Gateway Time|TimeoutError: timed out"
    ),
    Kind.GPU_ERROR: r"(CUDA|HIP) error|(CU|HIP)BLAS_|AcceleratorError",
    Kind.UNCLEAR: r"killed by SIG|it hung|actor died|Dist\w*Error|[NR]CCL|gloo",
}


def kind_of(cause: str, *, lacks_hosts: bool = False, was_starting: bool = False) -> Kind:
    """Classify a failure.

    ``was_starting`` says that the trainer was not built yet, so it was only repeating what an earlier start had done.
    """
    kind = next((kind for kind, pattern in _PATTERNS.items() if re.search(pattern, cause)), None)
    if lacks_hosts and kind is not Kind.MISTAKE:
        return Kind.NO_HOSTS
    if was_starting and "FileNotFoundError" in cause:  # a mount has gone
        return Kind.OUTAGE
    return kind or Kind.MISTAKE
