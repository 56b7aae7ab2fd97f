"""NCCL groups that survive the failure of a peer. ``tests/gpu/nccl`` runs them with NCCL's own library.

NCCL 2.29 hangs until the group's timeout if a foreign connection, as from a port scanner, reaches it while it connects.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import math
import os
from collections.abc import Generator
from datetime import timedelta
from typing import Any


@functools.cache
def _nccl_is_rewritten() -> bool:
    """Return whether ``ProcessGroupNCCL`` is that of 2.16, which binds a group to a GPU and locks each call of NCCL.

    Torch 2.15 has that backend under the name "nccl", but this class is still the old one there.
    """
    import torch

    dist: Any = torch.distributed
    return "device_id" in dist.ProcessGroupNCCL.__init__.__doc__


@contextlib.contextmanager
def nonfatal_nccl_errors() -> Generator[None]:
    """Keep errors of NCCL groups created in this context from ending the process, and watchdogs from hanging it.

    A group reads these settings from the environment when it is created. TorchTitan 0.3 makes errors fatal, which is
    right within a replica, but a replica must survive the failure of a peer.

    On torch 2.13, blocking waits are enabled to turn torch's watchdog off. That watchdog polls the communicator at
    the same time as a collective, and NCCL may then free the collective's thread twice. On torch 2.16 the watchdog
    stays on, because without it a call that fails aborts by itself.
    """
    settings = {
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
        "TORCH_NCCL_BLOCKING_WAIT": "0" if _nccl_is_rewritten() else "1",
    }
    before = {name: os.environ[name] for name in settings if name in os.environ}
    os.environ.update(settings)
    try:
        yield
    finally:
        for name in settings.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)


def disable_nccl_monitor() -> None:
    """Turn off torch's and NCCL's monitors, which do harm after a peer's failure. Call it before any group exists.

    In torch 2.13 and 2.14, an error of any NCCL group sets a flag that all groups share. The default group's monitor
    then ends the process 8 minutes after the replica has recovered. NCCL's monitor, RAS, keeps connecting to a dead
    peer's port for a minute. If a new communicator has got that port, NCCL 2.29 hangs: NVIDIA/nccl#1808. This package
    detects hangs itself.
    """
    os.environ.setdefault("TORCH_NCCL_ENABLE_MONITORING", "0")
    os.environ.setdefault("NCCL_RAS_ENABLE", "0")


def limit_nccl_connecting(seconds: float) -> None:
    """Set the timeout of ``connect_nccl`` on torch 2.13, which reads it once, at the first collective of any group."""
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(seconds)))


def connect_nccl(store: Any, rank: int, size: int, *, timeout: timedelta, name: str, ranks: list[int]) -> Any:
    """Return an NCCL group that is connected on the current GPU, and whose calls another thread can abort.

    TorchFT 0.2 makes such a group too, but leaves it to torch 2.16 to guess the GPU from the rank among the replicas.

    Args:
        timeout: for connecting. Torch allows a collective twice as long, so that our own abort is first.
        name, ranks: the group's name and its members' global ranks, for the flight recorder.
    """
    import torch

    dist: Any = torch.distributed
    device = torch.device("cuda", torch.cuda.current_device())
    options = dist.ProcessGroupNCCL.Options()
    options.config.blocking = False
    options.is_high_priority_stream = True  # on AMD GPUs, it then shares no hardware queue with the computation
    options._timeout = timeout
    options.group_name = name
    options.global_ranks_in_group = ranks
    limit_nccl_connecting(timeout.total_seconds())
    binding = {"device_id": device} if _nccl_is_rewritten() else {}
    backend = dist.ProcessGroupNCCL(store, rank, size, options, **binding)
    try:
        backend.eager_connect_single_device(device)
    except RuntimeError:
        backend.abort()
        raise
    backend.set_timeout(2 * timeout)
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(dist.ProcessGroup.BackendType.NCCL)
    group._register_backend(torch.device("cuda"), dist.ProcessGroup.BackendType.NCCL, backend)
    return group


class NcclHandle:
    """NCCL's own handle of a group's communicator, for calls that torch does not offer."""

    IN_PROGRESS = 7

    def __init__(self, group: Any) -> None:
        import torch

        self._pointer = ctypes.c_void_p(group._get_backend(torch.device("cuda"))._comm_ptr())
        self._library = ctypes.CDLL(torch._C.__file__)  # it depends on NCCL or RCCL
        self._library.ncclGetErrorString.restype = ctypes.c_char_p

    @property
    def can_revoke(self) -> bool:
        """False before NCCL 2.28, and with the fault "no revoke" of ``ROCM_FAULTS``."""
        return hasattr(self._library, "ncclCommRevoke")

    def revoke(self) -> bool:
        """Begin to make all calls fail, without freeing anything. Returns ``can_revoke``."""
        if self.can_revoke:
            self._library.ncclCommRevoke(self._pointer, 0)
        return self.can_revoke

    def is_busy(self) -> bool:
        """Return whether a call, such as ``revoke``, is still in progress."""
        return self._state() == self.IN_PROGRESS

    def error(self, group: Any) -> str:
        """Return the error of the group's communicator, or "". No other thread may be calling the group."""
        import torch

        if _nccl_is_rewritten():  # its watchdog polls
            return group._get_backend(torch.device("cuda")).get_error().name.removeprefix("SUCCESS")
        state = self._state()
        return "" if state in (0, self.IN_PROGRESS) else self._library.ncclGetErrorString(state).decode()

    def _state(self) -> int:
        self._library.ncclCommGetAsyncError(self._pointer, ctypes.byref(state := ctypes.c_int()))
        return state.value


def wait_on_stream(work: Any) -> None:
    """Make the current stream wait for an NCCL collective. A blocking ``work.wait`` would stop the thread too."""
    if _nccl_is_rewritten():
        work.wait()
    else:
        work.get_future().wait()
