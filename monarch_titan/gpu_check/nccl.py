"""What replicas exchange with one another, by two processes: NCCL or RCCL, and what follows when one of them dies."""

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
from monarch_titan.training.process_groups import AbortableGloo, AbortableNCCL, QuorumPeers, member_name, process_group

SURVIVOR, VICTIM, SUCCESSOR = member_name(0, 0), member_name(1, 0), member_name(1, 1)
WORD_SECONDS = 1.0
"""After which the survivor is told of the death, as a controller would."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Survived:
    """What the one that lives has seen."""

    gigabytes: float
    """Of the numbers that both sum up, in a second."""
    let_go: float
    """Seconds from the word that the other is gone until it was free for the next quorum."""
    reconnected: float
    """Seconds until it was connected with the other's successor."""


def new_store() -> torch.distributed.TCPStore:
    """Where the processes find one another, reached from this machine only."""
    listener = socket.create_server((upstream.LOOPBACK, 0))
    port = listener.getsockname()[1]
    options: dict[str, Any] = {"is_master": True, "wait_for_workers": False, "master_listen_fd": listener.detach()}
    return torch.distributed.TCPStore(upstream.LOOPBACK, port, **options)


def survive(index: int, store: str) -> Survived:
    """Sum numbers with another process that dies then, and with its successor.

    Raises ValueError where a sum is wrong.
    """
    device, members = devices.select(index), QuorumPeers()
    group = _join(members, [SURVIVOR, VICTIM], store, rank=0, quorum=1)
    numbers = _numbers(device)
    seconds = min(_sum(group, numbers) for _ in range(5))
    begin = time.monotonic()
    try:
        work = _begin(group, numbers)  # the other is dead or about to be
        time.sleep(WORD_SECONDS)
        begin = time.monotonic()
        members.gone(VICTIM)
        work.wait()
        torch.accelerator.synchronize(device)
    except RuntimeError:
        pass  # as it should be: there is nobody to sum with
    group.abort()
    let_go = time.monotonic() - begin
    begin = time.monotonic()
    members.enter([SURVIVOR, SUCCESSOR])
    _configure(group, store, rank=0, quorum=2)
    reconnected = time.monotonic() - begin
    _sum(group, _numbers(device))
    return Survived(
        gigabytes=numbers.nbytes / seconds / 1e9,
        let_go=let_go,
        reconnected=reconnected,
    )


def die(index: int, store: str) -> None:
    """Be the other process."""
    device = devices.select(index)
    group = _join(QuorumPeers(), [SURVIVOR, VICTIM], store, rank=1, quorum=1)
    for _ in range(5):
        _sum(group, _numbers(device))
    os.kill(os.getpid(), signal.SIGKILL)


def succeed(index: int, store: str) -> None:
    """Be its successor."""
    device = devices.select(index)
    _sum(_join(QuorumPeers(), [SURVIVOR, SUCCESSOR], store, rank=1, quorum=2), _numbers(device))


def _join(
    members: QuorumPeers, names: list[str], store: str, *, rank: int, quorum: int
) -> AbortableGloo | AbortableNCCL:
    upstream.stay_on_this_machine()
    members.enter(names)
    backend = "gloo" if upstream.accelerator() is None else "nccl"
    group = process_group(FaultTolerance(process_group=backend), members)
    _configure(group, store, rank=rank, quorum=quorum)
    return group


def _configure(group: AbortableGloo | AbortableNCCL, store: str, *, rank: int, quorum: int) -> None:
    group.configure(f"{store}/{quorum}", "check", rank, 2, quorum)


def _numbers(device: torch.device) -> torch.Tensor:
    return torch.ones(devices.copied_bytes(device) // 16, device=device)


def _begin(group: AbortableGloo | AbortableNCCL, numbers: torch.Tensor) -> torch.distributed.Work:
    return group.allreduce([numbers], AllreduceOptions())


def _sum(group: AbortableGloo | AbortableNCCL, numbers: torch.Tensor) -> float:
    """Seconds that a sum of ones takes. Raises ValueError where it is not 2 everywhere."""
    numbers.fill_(1.0)
    torch.accelerator.synchronize(numbers.device)
    begin = time.monotonic()
    _begin(group, numbers).wait()
    torch.accelerator.synchronize(numbers.device)
    seconds = time.monotonic() - begin
    if wrong := int((numbers != 2).sum()):
        raise ValueError(f"{wrong:,} of {numbers.numel():,} sums are wrong")
    return seconds
