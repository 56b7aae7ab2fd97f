"""Two-process tests of the group between replicas: the time of a sum, and recovery after one process is killed."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import AllreduceOptions
from torchft.process_group import create_store_client

from monarch_titan import upstream
from monarch_titan.float8 import collectives
from monarch_titan.float8.format import BlockFormat
from monarch_titan.gpu_check import devices
from monarch_titan.rank.process_groups import AbortableGloo, AbortableNCCL, QuorumPeers, member_name

SURVIVOR = member_name(0, 0)
VICTIM = member_name(1, 0)
SUCCESSOR = member_name(1, 1)
NOTIFY_SECONDS = 1.0
"""Delay before the survivor is notified of the failure, as it would be by the controller."""
WATCH_SECONDS = 40.0
"""Time for which the survivor must stay alive afterwards."""
TIMEOUT = timedelta(seconds=120)

Group = AbortableGloo | AbortableNCCL


@dataclass(frozen=True, kw_only=True, slots=True)
class AbortMeasurement:
    """The survivor's measurements. The field names are keys of the JSON report."""

    gigabytes: float
    """All-reduce rate in GB/s."""
    let_go: float
    """Seconds from the failure notification until the group was aborted."""
    reconnected: float
    """Seconds to connect to the replacement process."""


def new_store(address: str = upstream.LOOPBACK) -> torch.distributed.TCPStore:
    """Create a rendezvous store that listens only on this address."""
    listener = socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    port = listener.getsockname()[1]
    options: dict[str, Any] = {"is_master": True, "wait_for_workers": False, "master_listen_fd": listener.detach()}
    return torch.distributed.TCPStore(address, port, **options)


def library_name(backend: str) -> str:
    """Return the name of the library behind ``gloo`` or ``nccl`` in this build of torch."""
    return "gloo" if backend == "gloo" else "RCCL" if torch.version.hip else "NCCL"


def time_sums(index: int, store: str, backend: str, rank: int, size: int) -> tuple[float, float]:
    """Sum ``size`` bytes with a peer as an outer step does. Returns the seconds in float32, and in FP8 with feedback.

    Raises ValueError if a sum is wrong.
    """
    numbers = torch.empty(size // 4, device=devices.select(index))
    group = _join(QuorumPeers(), [SURVIVOR, VICTIM], store, backend, rank=rank, quorum=1)
    residual = torch.zeros_like(numbers)

    def in_float8(wire: Any) -> None:
        collectives.all_reduce_with_feedback(numbers, residual, wire, BlockFormat()).read(numbers)

    seconds = min(time_sum(group, numbers) for _ in range(3))
    return seconds, min(time_sum(group, numbers, lambda: group.run(in_float8)) for _ in range(2))


def run_survivor(index: int, store: str, backend: str, size: int) -> AbortMeasurement:
    """All-reduce with a peer, start another sum after its death, then all-reduce with its replacement.

    Raises ValueError if a sum is wrong, or if the one without the peer reports no error.
    """
    device = devices.select(index)
    members = QuorumPeers()
    _start_default_group(device)
    group = _join(members, [SURVIVOR, VICTIM], store, backend, rank=0, quorum=1)
    numbers = torch.empty(size // 4, device=device)
    seconds = min(time_sum(group, numbers) for _ in range(5))
    _announce(f"{store}/summed", 0)
    begin = time.monotonic()
    with contextlib.suppress(RuntimeError):  # gloo raises the error
        work = group.allreduce([numbers], AllreduceOptions())
        time.sleep(NOTIFY_SECONDS)
        begin = time.monotonic()
        members.gone(VICTIM)
        work.wait()
        if group.errored() is None:
            raise ValueError("an all-reduce without the peer reports no error, so an outer step could commit it")
    group.abort()
    let_go = time.monotonic() - begin
    begin = time.monotonic()
    members.enter([SURVIVOR, SUCCESSOR])
    _configure(group, store, rank=0, quorum=2)
    reconnected = time.monotonic() - begin
    time_sum(group, numbers)
    return AbortMeasurement(gigabytes=numbers.nbytes / seconds / 1e9, let_go=let_go, reconnected=reconnected)


def run_victim(index: int, store: str, backend: str, size: int) -> None:
    """Run the peer: all-reduce five times, and kill this process instead of joining the sixth sum."""
    numbers = torch.empty(size // 4, device=devices.select(index))
    group = _join(QuorumPeers(), [SURVIVOR, VICTIM], store, backend, rank=1, quorum=1)
    for _ in range(5):
        time_sum(group, numbers)
    wait_for_all(f"{store}/summed", 1, 2)
    os.kill(os.getpid(), signal.SIGKILL)


def run_successor(index: int, store: str, backend: str, size: int) -> None:
    """Run the peer's replacement: join the next quorum and all-reduce once."""
    numbers = torch.empty(size // 4, device=devices.select(index))
    time_sum(_join(QuorumPeers(), [SURVIVOR, SUCCESSOR], store, backend, rank=1, quorum=2), numbers)


def wait_for_all(store: str, rank: int, size: int) -> None:
    """Wait until all ranks have finished their last sum. If a rank exits sooner, its last bytes may never arrive."""
    _announce(store, rank).wait([str(other) for other in range(size)])


def _announce(store: str, rank: int) -> dist.Store:
    client = create_store_client(store, TIMEOUT)
    client.set(str(rank), "")
    return client


def _start_default_group(device: torch.device) -> None:
    """Start a default process group with TorchTitan's settings, as a replica does.

    If NCCL's monitor of this group were still active, it would end the process within ``WATCH_SECONDS``.
    """
    upstream.disable_nccl_monitor()
    settings = {
        "ASYNC_ERROR_HANDLING": "3",
        "DUMP_ON_TIMEOUT": "1",
        "HEARTBEAT_TIMEOUT_SEC": f"{WATCH_SECONDS / 2:.0f}",
    }
    os.environ.update({f"TORCH_NCCL_{name}": value for name, value in settings.items()})
    backend = dist.get_default_backend_for_device(device)
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    dist.all_reduce(torch.ones(1, device=device))


def _join(members: QuorumPeers, names: list[str], store: str, backend: Any, *, rank: int, quorum: int) -> Group:
    upstream.bind_to_loopback()
    members.enter(names)
    group = (AbortableGloo if backend == "gloo" else AbortableNCCL)(TIMEOUT, members)
    _configure(group, store, rank=rank, quorum=quorum)
    return group


def _configure(group: Group, store: str, *, rank: int, quorum: int) -> None:
    group.configure(f"{store}/{quorum}", "check", rank, 2, quorum)


def time_sum(group: Group, numbers: torch.Tensor, start: Callable[[], Any] | None = None) -> float:
    """Time a sum of ones, by default an all-reduce, in seconds. Raises ValueError if it fails or is wrong."""
    numbers.fill_(1.0)
    torch.accelerator.synchronize(numbers.device)
    begin = time.monotonic()
    if (work := start() if start else group.allreduce([numbers], AllreduceOptions())) is not None:
        work.wait()
    torch.accelerator.synchronize(numbers.device)
    seconds = time.monotonic() - begin
    if (error := group.errored()) is not None:
        raise ValueError(str(error))
    if wrong := int((~((numbers - group.size()).abs() <= (1e-5 if start else 0))).sum()):  # FP8's scales are rounded
        raise ValueError(f"{wrong:,} of {numbers.numel():,} all-reduces are wrong")
    return seconds
