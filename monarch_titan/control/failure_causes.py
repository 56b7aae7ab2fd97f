"""The kind of a failure, from the types and error numbers of an exception and its causes.

A kind is only a hint: ``controller.failures.blame`` finds the origin of an ``UNCLEAR`` failure from where it
repeats. Classes are matched by name, so that no library is imported for this.
"""

from __future__ import annotations

import errno
import re
import traceback
from collections.abc import Iterator
from enum import Enum, auto
from http import HTTPStatus

from monarch_titan.errors import ConfigError


class FailureKind(Enum):
    """What a single failure says about its origin."""

    UNCLEAR = auto()
    """A crash, or an exception whose type says nothing, such as RuntimeError."""
    HANG = auto()
    MISTAKE = auto()
    """An exception that programs raise for their own mistakes, or a wrong training state."""
    IMPORT = auto()
    """A module that cannot be imported, on one host or on all."""
    NO_MEMORY = auto()
    """A lack of memory, which another process on the host can cause as well."""
    GPU_ERROR = auto()
    """An error of a GPU's runtime, which the host can cause as well as the code or the data."""
    GPU_FAULT = auto()
    """A fault that a GPU has reported about itself."""
    OUTAGE = auto()
    """An error of storage, of the network or of a service."""
    NO_HOSTS = auto()
    """A lost host, or too few replicas with hosts."""

    @property
    def always_counts(self) -> bool:
        """Whether such a failure is never an outage."""
        return self in (FailureKind.MISTAKE, FailureKind.NO_MEMORY)

    @property
    def is_external(self) -> bool:
        return self in (FailureKind.OUTAGE, FailureKind.NO_HOSTS)

    @property
    def is_of_gpu(self) -> bool:
        return self in (FailureKind.GPU_ERROR, FailureKind.GPU_FAULT)


_OUTAGE_NUMBERS = (
    *(errno.EIO, errno.ESTALE, errno.EREMOTEIO, errno.ENOSPC, errno.EDQUOT, errno.ENOTCONN, errno.ESHUTDOWN),
    *(errno.ETIMEDOUT, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH),
)

_OUTAGE_CLASSES = {
    *("ConnectionError", "gaierror", "IncompleteRead"),  # Python; requests and botocore use the first name too
    *("Timeout", "ChunkedEncodingError", "ProtocolError", "ReadTimeoutError"),  # requests and urllib3
    *("TransportError", "ClientConnectionError", "ClientPayloadError", "FSTimeoutError"),  # httpx, aiohttp and fsspec
}

_MISTAKE_CLASSES = {
    *("ArithmeticError", "AssertionError", "AttributeError", "LookupError", "NameError", "NotImplementedError"),
    *("RecursionError", "SyntaxError", "TypeError"),
}

_OUTAGE_TEXT = re.compile(
    rf"\[Errno ({'|'.join(map(str, _OUTAGE_NUMBERS))})\]|Input/output error|Stale file handle"
    r"|Connect\w*Error|(Connect|Read|FS|Server)Timeout|ChunkedEncoding|IncompleteRead|ProtocolError|ServerDisconnected"
    r"|Temporary failure in name|Too Many Requests|Server Error|Service ?Unavailable|SlowDown|Bad Gateway|Gateway Time"
    r"|TimeoutError: timed out"
)
"""For errors that have lost their causes: dataloader workers and compiled libraries pass on only a message."""

_WORKERS_TRACEBACK = "in DataLoader worker"
"""Torch raises a worker's error again with these words, and with its traceback in the message."""

_GPU_FAULT_TEXT = re.compile(
    r"\bECC\b|\bXid\b|\bRAS\b|uncorrectable|fallen off the bus|GPU is lost|GPU Hang|HW Exception"
    r"|busy or unavailable|no (CUDA|ROCm)-capable device|No (CUDA|HIP) GPUs"
)
"""Torch has one class for all errors of a GPU."""


def kind_of(error: BaseException) -> FailureKind:
    """Classify an exception together with its causes."""
    errors = list(_with_causes(error, set()))
    if any(map(_is_outage, errors)):
        return FailureKind.OUTAGE
    if any(map(_lacks_memory, errors)):
        return FailureKind.NO_MEMORY
    if any(isinstance(each, RuntimeError) and _GPU_FAULT_TEXT.search(str(each)) for each in errors):
        return FailureKind.GPU_FAULT
    if any("AcceleratorError" in _class_names(each) for each in errors):
        return FailureKind.GPU_ERROR
    # A KeyError that was being handled is usually a miss in a cache, and an ImportError an optional package.
    raised = list(_with_causes(error, set(), implicit=False))
    if any(map(_is_mistake, raised)):
        return FailureKind.MISTAKE
    return FailureKind.IMPORT if any(isinstance(each, ImportError) for each in raised) else FailureKind.UNCLEAR


def _with_causes(error: BaseException, seen: set[int], *, implicit: bool = True) -> Iterator[BaseException]:
    """Yield an exception and its causes. ``implicit``: also those that were only being handled when it was raised."""
    if id(error) in seen:
        return
    seen.add(id(error))
    yield error
    for cause in _causes_of(error, implicit=implicit):
        yield from _with_causes(cause, seen, implicit=implicit)


def _causes_of(error: BaseException, *, implicit: bool = True) -> list[BaseException]:
    members = list(error.exceptions) if isinstance(error, BaseExceptionGroup) else []
    cause = error.__context__ if implicit and not error.__suppress_context__ else error.__cause__
    return members if cause is None else [*members, cause]


def _class_names(error: BaseException) -> set[str]:
    return {kind.__name__ for kind in type(error).__mro__}


def _is_mistake(error: BaseException) -> bool:
    # Subclasses of ValueError, such as JSONDecodeError, also come from a server's error page or from half a file.
    return type(error) is ValueError or isinstance(error, ConfigError) or bool(_class_names(error) & _MISTAKE_CLASSES)


def _lacks_memory(error: BaseException) -> bool:
    is_untyped = isinstance(error, RuntimeError) and "out of memory" in str(error)  # from the GPU's runtime
    return is_untyped or isinstance(error, MemoryError) or "OutOfMemoryError" in _class_names(error)


def _is_outage(error: BaseException) -> bool:
    if isinstance(error, OSError) and error.errno in _OUTAGE_NUMBERS:
        return True
    if (status := _http_status(error)) is not None:
        return status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS
    if _class_names(error) & _OUTAGE_CLASSES:
        is_from_child = isinstance(error, BrokenPipeError) or _was_raised_in(error, "multiprocessing")
        return not is_from_child  # a process on this host has died, such as a dataloader's worker
    if isinstance(error, TimeoutError) and _was_raised_in(error, "socket", "ssl"):
        return True
    text = str(error)
    has_only_text = not _causes_of(error) and (not _is_mistake(error) or _WORKERS_TRACEBACK in text)
    return has_only_text and bool(_OUTAGE_TEXT.search(text))


def _http_status(error: BaseException) -> int | None:
    """Return the status of the response that an error of requests, httpx, botocore, urllib or aiohttp is about."""
    response = getattr(error, "response", None)
    if isinstance(response, dict):
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    else:
        status = getattr(response, "status_code", None) or getattr(error, "status", None)
    return status if isinstance(status, int) else None


def _was_raised_in(error: BaseException, *packages: str) -> bool:
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return bool(frames) and str(frames[-1].f_globals.get("__name__")).partition(".")[0] in packages
