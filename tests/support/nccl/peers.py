"""Processes that sum with each other as the ranks of several replicas do, and obey a test that plays the controller.

They are forks of multiprocessing's fork server, which has the stand-in. The calling process needs none.
"""

from __future__ import annotations

import faulthandler
import functools
import gc
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from multiprocessing import forkserver
from queue import SimpleQueue
from unittest import mock

import torch
import torch._dynamo  # the first FP8 operation of each fork would import it
import torch.distributed as dist
import xxhash

from monarch_titan import upstream
from monarch_titan.control.events import WRONG_SUM
from monarch_titan.float8 import collectives
from monarch_titan.options.sections import FaultTolerance, Float8Comm
from monarch_titan.quorum.kernel_warm_up import load_sum_kernels
from monarch_titan.rank.process_groups import QuorumPeers, process_group
from monarch_titan.synchronous import buckets
from tests.simulators.cuda.build import environment
from tests.simulators.cuda.rocm_faults import BEHAVIOURS
from tests.support.nccl.sums import LAYER_NUMEL, MODEL_NUMEL, Manager, Steps, outer_sum

OVERLAPPED = {"overlapped float32": None, "overlapped float8": Float8Comm(between_replicas=True, min_numel=1)}
KINDS = {
    "float32": None,
    "float8": Float8Comm(between_replicas=True, min_numel=1, error_feedback=False),
    "float8 with feedback": Float8Comm(between_replicas=True, min_numel=1, error_feedback=True),
    **OVERLAPPED,
}
MOMENTS = CONNECTING, FIRST_SUM, LATER_SUM = "connecting", "first sum", "later sum"
NUMEL = 300_007
"""Elements of an outer step's sum."""
HELD_BYTES = 2**16
"""From this size on, memory is a buffer of a sum."""
CHUNK = 2**14
"""In the place of ``GPU_CHUNK``: 19 chunks fill the pipeline and reuse its buffers."""


@dataclass(kw_only=True)
class PeerResult:
    """What a peer has seen of one quorum."""

    sums: list[str] = field(default_factory=list)
    """A hash of each sum that it would have committed."""
    wrong: int = 0
    """How many of these were not the sum of the inputs, plus one if a check has refused a sum."""
    error: str = ""
    ended: float = 0.0
    """``time.monotonic()`` when it was free to vote."""
    memory: int = 0
    """Bytes of its GPU that tensors still took then, besides the model."""


@functools.cache
def _forks():
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    with mock.patch.dict(os.environ, environment(2)):
        forkserver.ensure_running()
    return context


def in_process(function, seconds: float = 180) -> int | None:
    """Call a module's function in a process with the stand-in. Return the exit code, or None if it hangs."""
    (process := _forks().Process(target=function)).start()
    process.join(seconds)
    code = process.exitcode
    process.kill()
    return code


class Peer:
    """The test's end of a process, whose NCCL has the ``faults`` of ``rocm_faults.py``."""

    def __init__(self, name: str, timeout: float = 30, gpu: int = 0, faults: Sequence[str] = ()) -> None:
        self.name = name
        self._pipe, other = multiprocessing.Pipe()
        self.process = _forks().Process(target=_serve, args=(other, timeout, gpu, faults), daemon=True)
        self.process.start()
        other.close()

    def join(self, store: str, names: list[str], kind: str, sums: int, *, aborts: bool = False) -> None:
        """Connect and sum. It sends each of ``MOMENTS``, and its ``PeerResult`` after an error or the last sum.

        With ``aborts``, it aborts when its kernels have ended, as if they had ended because of that.
        """
        self._pipe.send((store, names, names.index(self.name), kind, sums, aborts))

    def report(self, name: str) -> None:
        self._pipe.send(name)

    def expect(self, wanted: type[PeerResult] | str, seconds: float = 60):
        """Wait for one of ``MOMENTS``, or return its ``PeerResult``."""
        deadline = time.monotonic() + seconds
        try:
            while self._pipe.poll(max(0, deadline - time.monotonic())):
                if wanted in (message := self._pipe.recv(), type(message)):
                    return message
                assert not isinstance(message, PeerResult), f"{self.name} has ended early: {message.error}"
        except (EOFError, ConnectionError):
            self.process.join(5)
            raise AssertionError(f"{self.name} has crashed with {self.process.exitcode}") from None
        for peer in multiprocessing.active_children():
            os.kill(peer.pid, signal.SIGUSR1)  # prints its stacks
            time.sleep(0.1)
        raise AssertionError(f"{self.name} ({self.process.pid}) has been silent for {seconds} s")

    def freeze(self) -> None:
        os.kill(self.process.pid, signal.SIGSTOP)

    def kill(self) -> None:
        self.process.kill()
        self.process.join()
        self._pipe.close()


def _serve(pipe, timeout: float, gpu: int, faults: Sequence[str]) -> None:
    for fault in faults:
        BEHAVIOURS[fault]()
    torch.cuda.set_device(gpu)
    faulthandler.register(signal.SIGUSR1)
    collectives.GPU_CHUNK = CHUNK
    buckets.MIN_NUMEL = LAYER_NUMEL
    gc.disable()  # as in TorchTitan
    upstream.limit_nccl_connecting(timeout)
    start_default_group()
    load_sum_kernels(Float8Comm(between_replicas=True), torch.device("cuda", gpu))
    steps = Steps()
    model_bytes = torch.cuda.memory_allocated()
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"  # some users set it
    members, quorums = QuorumPeers(), SimpleQueue()
    group = process_group(FaultTolerance(process_group_timeout_ms=int(1000 * timeout)), members)

    def listen() -> None:
        while True:
            if isinstance(message := pipe.recv(), str):
                threading.Thread(target=members.gone, args=(message,)).start()
            else:
                quorums.put(message)

    threading.Thread(target=listen, daemon=True).start()
    while True:
        store, names, rank, kind, sums, aborts = quorums.get()
        manager = Manager(group, len(names), aborts=aborts)
        take_sum = functools.partial(steps.sum if kind in OVERLAPPED else outer_sum, manager)
        outcome = PeerResult()
        members.enter(names)
        pipe.send(CONNECTING)
        try:
            group.configure(store, "test", rank, len(names), 1)
        except Exception as failure:  # noqa: BLE001 (as in TorchFT)
            manager.report_error(failure)
        pipe.send(FIRST_SUM)
        while len(outcome.sums) < sums and _sum(take_sum, outcome, kind, rank, len(names)):
            if len(outcome.sums) == 1:
                pipe.send(LATER_SUM)
        if len(outcome.sums) < sums or manager.errored():
            outcome.error = str(manager.errored() or group.errored()).partition("\n")[0]
            outcome.wrong += WRONG_SUM in outcome.error
            group.abort()  # as before a vote
            print(f"{names[rank]}: {outcome.error}", flush=True)
        outcome.ended = time.monotonic()
        deadline = outcome.ended + 2  # on torch 2.15, one of about 100 aborts frees a buffer a moment later
        while torch.cuda.memory_allocated() - model_bytes >= HELD_BYTES and time.monotonic() < deadline:
            time.sleep(0.01)
        outcome.memory = torch.cuda.memory_allocated() - model_bytes
        pipe.send(outcome)


def start_default_group() -> None:
    """Have the replica's own group, with the settings of TorchTitan, under which an error ends the process."""
    upstream.disable_nccl_monitor()
    os.environ.update(TORCH_NCCL_ASYNC_ERROR_HANDLING="3", TORCH_NCCL_DUMP_ON_TIMEOUT="1")
    device = torch.device("cuda", torch.cuda.current_device())
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1, device_id=device)
    dist.all_reduce(torch.empty(1, device="cuda"))


def _sum(take_sum, outcome: PeerResult, kind: str, rank: int, size: int) -> bool:
    """Take one sum, and return whether it would commit. Inputs change with each, so that stale bytes are wrong."""
    float8 = KINDS[kind]
    numel = MODEL_NUMEL if kind in OVERLAPPED else NUMEL
    base = (torch.arange(numel) + 7 * len(outcome.sums)).remainder_(61).sub_(30).float()
    total = take_sum(float8, (base * (rank + 1)).cuda())
    if total is None:
        return False
    expected = base * (size * (size + 1) // 2)
    tolerance = 0.15 if float8 else 0  # e4m3 has 3 bits of mantissa, and values are rounded twice
    outcome.wrong += not torch.allclose(total, expected, rtol=tolerance, atol=0)
    outcome.sums.append(xxhash.xxh3_64_hexdigest(total.numpy()))
    return True
