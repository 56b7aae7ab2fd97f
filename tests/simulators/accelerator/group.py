"""A process group for the device's tensors: gloo, on copies in the host's memory.

A collective's result is there when it is over and not before, so a missing wait shows. NCCL is in ``tests/gpu/nccl``.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any, ClassVar

import torch
import torch.distributed as dist
import torch.distributed.config


class Work(dist.Work):
    """A collective on copies of its tensors in the host's memory."""

    def __init__(self, run: Callable[[], None], results: Any) -> None:
        super().__init__()
        self._future: torch.futures.Future[Any] = torch.futures.Future()
        self._over, self._error = threading.Event(), None

        def run_to_its_end() -> None:
            try:
                run()
            except Exception as error:  # noqa: BLE001 (raised where it is waited for)
                self._error = error
                self._future.set_exception(error)
            else:
                self._future.set_result(results)
            self._over.set()

        threading.Thread(target=run_to_its_end, name="sim", daemon=True).start()

    def is_completed(self) -> bool:
        return self._over.is_set()

    def is_success(self) -> bool:
        return self._over.is_set() and self._error is None

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._over.wait()
        if self._error is not None:
            raise self._error
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        return self._future


class Group(dist.ProcessGroup):
    """Made as torch makes backends."""

    device = "sim"

    accepted = ("sim",)
    """The devices whose tensors it takes."""

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        self._gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        if getattr(dist.config, "pipeline_per_edge_p2p", False):  # that would split this group, which cannot be split
            dist.config.pipeline_per_edge_p2p = False

    def getBackendName(self) -> str:  # noqa: N802
        return "sim"

    @property
    def _device_types(self) -> list[torch.device]:
        """Where torch puts objects that it sends as tensors."""
        return [torch.device(self.device)]

    @property
    def group_name(self) -> str:
        return dist.distributed_c10d._world.pg_names[self]

    def get_backend(self, device: torch.device) -> Group:
        return self

    _get_backend = get_backend

    def _start(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], call: Callable[..., Any]) -> Work:
        """Call gloo with copies of both, and give outputs what is in theirs at the end."""
        for tensor in (*outputs, *inputs):
            assert tensor.device.type in self.accepted, f"a tensor on {tensor.device} in a collective of sim"
        given, taken = [tensor.cpu() for tensor in inputs], [tensor.cpu() for tensor in outputs]
        device = torch.ops.sim.current_device()
        work = call(taken, given)

        def run() -> None:
            torch.ops.sim.set_device(device)
            work.wait()
            with torch.no_grad():  # of which memory knows nothing
                for tensor, result in zip(outputs, taken, strict=True):
                    tensor.data.copy_(result)  # as in NCCL, the version of the tensor stays

        return Work(run, outputs)

    def allreduce(self, tensors: list[torch.Tensor], opts: Any = None) -> Work:
        opts = opts or dist.AllreduceOptions()
        return self._start(tensors, [], lambda to, _: self._gloo.allreduce(to, opts))

    def allreduce_coalesced(self, tensors: list[torch.Tensor], opts: Any = None) -> Work:
        return self.allreduce(tensors, opts)

    def broadcast(self, tensors: list[torch.Tensor], opts: Any) -> Work:
        return self._start(tensors, [], lambda to, _: self._gloo.broadcast(to, opts))

    def reduce(self, tensors: list[torch.Tensor], opts: Any) -> Work:
        return self._start(tensors, [], lambda to, _: self._gloo.reduce(to, opts))

    def all_gather_single(self, output: torch.Tensor, tensor: torch.Tensor, opts: Any = None) -> Work:
        opts = opts or dist.AllgatherOptions()
        return self._start([output], [tensor], lambda to, given: self._gloo._allgather_base(to[0], given[0], opts))

    def allgather(self, outputs: list[list[torch.Tensor]], tensors: list[torch.Tensor], opts: Any = None) -> Work:
        opts = opts or dist.AllgatherOptions()
        return self._start(outputs[0], tensors, lambda to, given: self._gloo.allgather([to], given, opts))

    def all_gather_single_coalesced(
        self, outputs: list[torch.Tensor], tensors: list[torch.Tensor], opts: Any = None
    ) -> Work:
        return self._each(self.all_gather_single, outputs, tensors, opts)

    def gather(self, outputs: list[list[torch.Tensor]], tensors: list[torch.Tensor], opts: Any) -> Work:
        parts = [part for output in outputs for part in output]
        return self._start(parts, tensors, lambda to, given: self._gloo.gather([to] if to else [], given, opts))

    def scatter(self, outputs: list[torch.Tensor], tensors: list[list[torch.Tensor]], opts: Any) -> Work:
        parts = [part for tensor in tensors for part in tensor]
        return self._start(outputs, parts, lambda to, given: self._gloo.scatter(to, [given] if given else [], opts))

    def reduce_scatter_single(self, output: torch.Tensor, tensor: torch.Tensor, opts: Any = None) -> Work:
        opts = opts or dist.ReduceScatterOptions()
        return self._start([output], [tensor], lambda to, given: self._gloo._reduce_scatter_base(to[0], given[0], opts))

    def reduce_scatter_single_coalesced(
        self, outputs: list[torch.Tensor], tensors: list[torch.Tensor], opts: Any = None
    ) -> Work:
        return self._each(self.reduce_scatter_single, outputs, tensors, opts)

    def _each(self, call: Callable[..., Work], outputs: Any, tensors: Any, opts: Any) -> Work:
        works = [call(output, tensor, opts) for output, tensor in zip(outputs, tensors, strict=True)]
        return Work(lambda: [work.wait() for work in works] and None, outputs)

    def all_to_all_single(
        self, output: torch.Tensor, tensor: torch.Tensor, received: list[int], sent: list[int], opts: Any = None
    ) -> Work:
        opts = opts or dist.AllToAllOptions()

        def call(to: list[torch.Tensor], given: list[torch.Tensor]) -> Any:
            return self._gloo.alltoall_base(to[0], given[0], received, sent, opts)

        return self._start([output], [tensor], call)

    def alltoall(self, outputs: list[torch.Tensor], tensors: list[torch.Tensor], opts: Any = None) -> Work:
        def call(to: list[torch.Tensor], given: list[torch.Tensor]) -> Any:
            whole, sizes = torch.cat([each.flatten() for each in to]), [each.numel() for each in to]
            for each, part in zip(to, whole.split(sizes), strict=True):  # gloo's own takes only equal sizes
                each.set_(part.view_as(each))
            sent = torch.cat([each.flatten() for each in given]), sizes, [each.numel() for each in given]
            return self._gloo.alltoall_base(whole, *sent, opts or dist.AllToAllOptions())

        return self._start(outputs, tensors, call)

    def barrier(self, opts: Any = None) -> Work:
        return self._start([], [], lambda *_: self._gloo.barrier(opts or dist.BarrierOptions()))

    def send(self, tensors: list[torch.Tensor], to: int, tag: int) -> Work:
        return self._start([], tensors, lambda _, given: self._gloo.send(given, to, tag))

    def recv(self, tensors: list[torch.Tensor], source: int, tag: int) -> Work:
        return self._start(tensors, [], lambda to, _: self._gloo.recv(to, source, tag))


class HollowGroup(Group):
    """A group whose other ranks do not exist. They send what this rank sends, and add nothing to a sum."""

    totals: ClassVar[dict[str, float]] = {"collectives": 0, "sent": 0}
    """Of all groups that count. The bytes are those that a ring or an all-to-all sends from one rank."""
    monitors: ClassVar[list[str | None]] = []
    """The variable for NCCL's monitor as each group has found it. The first is the default group."""

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        dist.ProcessGroup.__init__(self, rank, size)
        self.monitors.append(os.environ.get("TORCH_NCCL_ENABLE_MONITORING"))
        self.counts = size > 1

    def _start(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], call: Callable[..., Any]) -> Work:
        if self.counts:
            passes = 2 if sys._getframe(1).f_code.co_name == "allreduce" else 1
            whole = max(sum(tensor.nbytes for tensor in tensors) for tensors in (outputs, inputs))
            self.totals["collectives"] += 1
            self.totals["sent"] += passes * whole * (self.size() - 1) / self.size()
        with torch.no_grad():
            for output in outputs if inputs else ():
                if 0 < output.numel() <= 2**16:
                    given = inputs[0].flatten()
                    output.copy_(given.repeat(-(-output.numel() // len(given)))[: output.numel()].view_as(output))
        work = Work(lambda: None, outputs)
        work.wait()
        return work


def chosen() -> type[Group]:
    """Return the class of this process's groups."""
    return HollowGroup if os.environ.get("SIM_HOLLOW") else Group
