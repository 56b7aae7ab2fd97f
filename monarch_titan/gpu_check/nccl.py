"""Two-process test of NCCL or RCCL: all-reduce bandwidth, and recovery after one process is killed."""

from __future__ import annotations

import os
import signal
import socket
import time
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed import AllreduceOptions

from monarch_titan import upstream
from monarch_titan.gpu_check import devices
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.training.sync.process_groups import (
    AbortableGloo,
    AbortableNCCL,
    QuorumPeers,
    member_name,
    process_group,
)

SURVIVOR, VICTIM, SUCCESSOR = member_name(0, 0), member_name(1, 0), member_name(1, 1)
NOTIFY_SECONDS = 1.0
"""Delay before the survivor is notified of the failure, as it would be by the controller."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Recovery:
    """The survivor's measurements. The field names are keys of the JSON report."""

    gigabytes: float
    """All-reduce rate in GB/s."""
    let_go: float
    """Seconds from the failure notification until the group was aborted."""
    reconnected: float
    """Seconds to connect to the replacement process."""


def new_store() -> torch.distributed.TCPStore:
    """Create a rendezvous store that listens on loopback only."""
    listener = socket.create_server((upstream.LOOPBACK, 0))
    port = listener.getsockname()[1]
    options: dict[str, Any] = {"is_master": True, "wait_for_workers": False, "master_listen_fd": listener.detach()}
    return torch.distributed.TCPStore(upstream.LOOPBACK, port, **options)


def run_survivor(index: int, store: str) -> Recovery:
    """All-reduce with a peer until it is killed, then with its replacement.

    Raises ValueError if a sum is wrong.
    """
    device, members = devices.select(index), QuorumPeers()
    group = _join(members, [SURVIVOR, VICTIM], store, rank=0, quorum=1)
    numbers = _numbers(device)
    seconds = min(_sum(group, numbers) for _ in range(5))
    begin = time.monotonic()
    try:
        work = group.allreduce([numbers], AllreduceOptions())  # the peer has been killed, or is about to be
        time.sleep(NOTIFY_SECONDS)
        begin = time.monotonic()
        members.gone(VICTIM)
        work.wait()
        torch.accelerator.synchronize(device)
    except RuntimeError:
        pass  # expected: the peer has failed
    group.abort()
    let_go = time.monotonic() - begin
    begin = time.monotonic()
    members.enter([SURVIVOR, SUCCESSOR])
    _configure(group, store, rank=0, quorum=2)
    reconnected = time.monotonic() - begin
    _sum(group, _numbers(device))
    return Recovery(
        gigabytes=numbers.nbytes / seconds / 1e9,
        let_go=let_go,
        reconnected=reconnected,
    )


def run_victim(index: int, store: str) -> None:
    """Run the peer: all-reduce five times, then kill this process."""
    device = devices.select(index)
    group = _join(QuorumPeers(), [SURVIVOR, VICTIM], store, rank=1, quorum=1)
    for _ in range(5):
        _sum(group, _numbers(device))
    os.kill(os.getpid(), signal.SIGKILL)


def run_successor(index: int, store: str) -> None:
    """Run the peer's replacement: join the next quorum and all-reduce once."""
    device = devices.select(index)
    _sum(_join(QuorumPeers(), [SURVIVOR, SUCCESSOR], store, rank=1, quorum=2), _numbers(device))


def _join(
    members: QuorumPeers, names: list[str], store: str, *, rank: int, quorum: int
) -> AbortableGloo | AbortableNCCL:
    upstream.bind_to_loopback()
    members.enter(names)
    backend = "gloo" if upstream.accelerator() is None else "nccl"
    group = process_group(FaultTolerance(process_group=backend), members)
    _configure(group, store, rank=rank, quorum=quorum)
    return group


def _configure(group: AbortableGloo | AbortableNCCL, store: str, *, rank: int, quorum: int) -> None:
    group.configure(f"{store}/{quorum}", "check", rank, 2, quorum)


def _numbers(device: torch.device) -> torch.Tensor:
    return torch.ones(devices.copied_bytes(device) // 16, device=device)


def _sum(group: AbortableGloo | AbortableNCCL, numbers: torch.Tensor) -> float:
    """Time an all-reduce of ones, in seconds. Raises ValueError if the result is wrong."""
    numbers.fill_(1.0)
    torch.accelerator.synchronize(numbers.device)
    begin = time.monotonic()
    group.allreduce([numbers], AllreduceOptions()).wait()
    torch.accelerator.synchronize(numbers.device)
    seconds = time.monotonic() - begin
    if wrong := int((numbers != 2).sum()):
        raise ValueError(f"{wrong:,} of {numbers.numel():,} sums are wrong")
    return seconds
