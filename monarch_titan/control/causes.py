"""The kind of a failure, from the types and error numbers of an exception and its causes.

A kind is only a hint: ``control.decision`` finds the origin of an ``UNCLEAR`` failure from where it repeats. Classes
are matched by name, so that no library is imported for this.
"""

from __future__ import annotations

import errno
import re
import traceback
from collections.abc import Iterator
from enum import Enum, auto
from http import HTTPStatus

from monarch_titan.errors import ConfigError


class Kind(Enum):
    """What a single failure says about its origin."""

    UNCLEAR = auto()
    """A crash, a hang, or an exception whose type says nothing, such as RuntimeError."""
    MISTAKE = auto()
    """An exception that programs raise for their own mistakes, a lack of memory, or a wrong training state."""
    GPU_ERROR = auto()
    """An error of a GPU's runtime, which the host can cause as well as the code or the data."""
    GPU_FAULT = auto()
    """A fault that a GPU has reported about itself."""
    OUTAGE = auto()
    """An error of storage, of the network or of a service."""
    NO_HOSTS = auto()
    """A lost host, or too few replicas with hosts."""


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
    *("RecursionError", "SyntaxError", "TypeError", "MemoryError", "OutOfMemoryError"),
}

_OUTAGE_TEXT = re.compile(rf"\[Errno ({'|'.join(map(str, _OUTAGE_NUMBERS))})\]|Input/output error|Stale file handle")
"""Dataloader workers and compiled libraries pass an error number on only in the message."""

_GPU_FAULT_TEXT = re.compile(
    r"\bECC\b|\bXid\b|\bRAS\b|uncorrectable|fallen off the bus|GPU is lost|GPU Hang|HW Exception"
    r"|busy or unavailable|no (CUDA|ROCm)-capable device|No (CUDA|HIP) GPUs"
)
"""Torch has one class for all errors of a GPU."""


def kind_of(error: BaseException) -> Kind:
    """Classify an exception together with its causes."""
    errors = list(_with_causes(error, set()))
    if any(map(_is_outage, errors)):
        return Kind.OUTAGE
    if any(map(_is_mistake, errors)):
        return Kind.MISTAKE
    if any(isinstance(each, RuntimeError) and _GPU_FAULT_TEXT.search(str(each)) for each in errors):
        return Kind.GPU_FAULT
    if any("AcceleratorError" in _class_names(each) for each in errors):
        return Kind.GPU_ERROR
    return Kind.UNCLEAR


def _with_causes(error: BaseException, seen: set[int]) -> Iterator[BaseException]:
    """Yield an exception and all that its traceback would show."""
    if id(error) in seen:
        return
    seen.add(id(error))
    yield error
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _with_causes(member, seen)
    if (cause := error.__cause__ if error.__suppress_context__ else error.__context__) is not None:
        yield from _with_causes(cause, seen)


def _class_names(error: BaseException) -> set[str]:
    return {kind.__name__ for kind in type(error).__mro__}


def _is_mistake(error: BaseException) -> bool:
    # Subclasses of ValueError, such as JSONDecodeError, also come from a server's error page or from half a file.
    return type(error) is ValueError or isinstance(error, ConfigError) or bool(_class_names(error) & _MISTAKE_CLASSES)


def _is_outage(error: BaseException) -> bool:
    if _OUTAGE_TEXT.search(str(error)) or (isinstance(error, OSError) and error.errno in _OUTAGE_NUMBERS):
        return True
    if (status := _http_status(error)) is not None:
        return status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS
    if _class_names(error) & _OUTAGE_CLASSES:
        return not _was_raised_in(error, "multiprocessing")  # there it means that a dataloader's worker has died
    return isinstance(error, TimeoutError) and _was_raised_in(error, "socket", "ssl")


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
