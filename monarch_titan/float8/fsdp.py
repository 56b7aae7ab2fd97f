"""FSDP2's communication inside a replica in FP8.

All-gather: each rank quantizes its shard once, all receive the same bytes, and everybody reads all shards from them,
its own too, so that all ranks compute with the same parameters, bit for bit. The shards themselves stay as they are.

Reduce-scatter: each rank quantizes the parts of its gradient, an all-to-all brings all versions of a part to its owner,
and the owner adds them in float32 in the order of ranks. So a gradient is rounded once, however many ranks there are; a
ring would round it at each of them, and no library adds FP8 numbers well.

In HSDP the all-reduce that follows stays in the dtype of the reduction.

Rows of numbers as a message: FP8, but for the columns that must arrive as they are.

A row of it, uint8, for each row of numbers::

    one segment (format.py) of all columns
    the exact columns once more, in their own dtype
    zeros up to the next 16 bytes

Norms and routers are small beside the matrices of their layer, and FSDP sends both in one message: a byte more for
each of them keeps it at one segment, which is one kernel to write and one to read.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule

from monarch_titan.float8 import ops
from monarch_titan.float8.checks import FLOATS
from monarch_titan.float8.counters import Counter, counter
from monarch_titan.float8.format import ALIGNMENT, Format, Layout, round_up
from monarch_titan.options.sections import Float8Comm
from monarch_titan.upstream import FsdpGroup

logger = logging.getLogger(__name__)


def install(model: nn.Module, config: Float8Comm) -> None:
    """Let the FSDP modules of a model communicate as ``config`` says, and log for how many parameters that is.

    A parameter whose name has a part of ``config.skip`` in it, or with fewer than two dimensions, is exchanged as it
    is: in the same message as the others of its layer, or as before where a message has nothing else or fewer than
    ``config.min_numel`` elements.
    """
    names = {id(module): name for name, module in model.named_modules()}
    quantized = exact = untouched = 0
    for module in model.modules():
        for group in FsdpGroup.of(module) if isinstance(module, FSDPModule) else ():
            numels = group.shard_numels()
            keep = _exact(group, names, config.skip)
            kept = sum(numel for numel, kept in zip(numels, keep, strict=True) if kept)
            # Twice the exact elements: each costs its own bytes on top of a code, 3 instead of 2 in bfloat16.
            if group.ranks == 1 or sum(numels) * group.ranks < config.min_numel or 2 * kept >= sum(numels):
                untouched += sum(numels) * group.ranks
                continue
            quantized += (sum(numels) - kept) * group.ranks
            exact += kept * group.ranks
            layout = _Layout(group, keep, Format(element=config.format))
            if config.all_gather and not group.transforms:
                group.set_all_gather(Float8AllGather(layout, counter("all_gather")))
            if config.reduce_scatter:
                group.set_reduce_scatter(Float8ReduceScatter(layout, counter("reduce_scatter")))
    logger.info(
        "FSDP exchanges %s of this rank's groups' parameters in FP8, %s in the same messages as they are and %s as "
        "before.", f"{quantized:,}", f"{exact:,}", f"{untouched:,}",
    )  # fmt: skip


def _exact(group: FsdpGroup, names: dict[int, str], skip: Sequence[str]) -> list[bool]:
    """Whether each parameter of a group is exchanged as it is."""
    return [
        parameter.ndim < 2 or any(part in f"{names[id(module)]}.{name}" for part in skip)
        for module, name, parameter in group.parameters()
    ]


class _Layout:
    """What the messages of a group look like, one a number of elements and dtype; None for those that stay as they are.

    They do where a dtype is not one that is quantized, such as the bytes that FSDP sends for parameters of several
    dtypes, and where a message has fewer parameters than the group: one without a gradient is left out.
    """

    def __init__(self, group: FsdpGroup, exact: list[bool], format: Format) -> None:
        self._group, self._exact, self._format = group, exact, format
        self._messages: dict[tuple[int, torch.dtype], Message | None] = {}

    def message(self, numel: int, dtype: torch.dtype) -> Message | None:
        """Of one rank's part of ``numel`` elements."""
        if (numel, dtype) not in self._messages:
            self._messages[numel, dtype] = self._new(numel, dtype)
        return self._messages[numel, dtype]

    def _new(self, numel: int, dtype: torch.dtype) -> Message | None:
        numels = self._group.shard_numels()
        if dtype not in FLOATS or sum(numels) != numel:
            logger.warning("FSDP messages of %d elements of %s are not what a group holds, and stay.", numel, dtype)
            return None
        parts, start = [], 0
        for count, exact in zip(numels, self._exact, strict=True):
            if exact and parts and sum(parts[-1]) == start:
                parts[-1] = (parts[-1][0], parts[-1][1] + count)
            elif exact and count:
                parts.append((start, count))
            start += count
        return Message(numel, dtype, self._format, parts)


class _Allocates:
    """What torch asks of an object that communicates: memory for what goes in and comes out."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)


class Float8AllGather(_Allocates):
    """For one group of parameters; ``torch.distributed.fsdp``'s ``AllGather``."""

    def __init__(self, layout: _Layout, counter: Counter) -> None:
        self._layout, self._counter = layout, counter

    def __call__(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> dist.Work | None:
        """Gather (numel,) of each rank into (ranks * numel,), which the input is a part of.

        With ``async_op`` the result is there when the returned work was waited for, on the stream that waits.
        """
        message = self._layout.message(input_tensor.numel(), input_tensor.dtype)
        if message is None:
            return dist.all_gather_single(output_tensor, input_tensor, group=group, async_op=async_op)
        ranks, counter, device = group.size(), self._counter, input_tensor.device
        with counter.timed(device):
            sent = message.pack(input_tensor.view(1, -1))
            wire = sent.new_empty(ranks, message.stride)
            work = dist.all_gather_single(wire.view(-1), sent.view(-1), group=group, async_op=async_op)
            if not async_op:
                message.unpack(wire, output_tensor.view(ranks, -1))
        counter.add((ranks - 1) * sent.numel(), (ranks - 1) * input_tensor.nbytes)
        if not async_op:
            return None

        def unpack() -> None:
            with counter.timed(device):
                work.wait()
                message.unpack(wire, output_tensor.view(ranks, -1))

        return _Then(unpack, keep=(sent, wire))


class _Then(dist.Work):
    """Work whose result is made by whoever waits for it first."""

    def __init__(self, finish: Callable[[], None], keep: Any) -> None:
        super().__init__()
        self._finish: Callable[[], None] | None = finish
        self._keep = keep
        """Tensors that the wire reads and writes until then."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait as long as the process group allows."""
        if self._finish is not None:
            self._finish()
            self._finish = self._keep = None
        return True


class Float8ReduceScatter(_Allocates):
    """For one group of parameters; ``torch.distributed.fsdp``'s ``ReduceScatter``."""

    def __init__(self, layout: _Layout, counter: Counter) -> None:
        self._layout, self._counter = layout, counter

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> None:
        """Add (ranks * numel,) of all ranks and leave this rank's part, (numel,), in the output.

        torch asks for no work and ignores what is returned, so the result is there, or in the present stream's order,
        when this returns. Raises ValueError for another reduction than a sum.
        """
        if op != dist.ReduceOp.SUM or async_op:
            raise ValueError(f"FP8 gradients can be summed, and not asynchronously, got {op} with async_op={async_op}.")
        message = self._layout.message(output_tensor.numel(), input_tensor.dtype)
        if message is None:
            dist.reduce_scatter_single(output_tensor, input_tensor, op=op, group=group)
            return
        ranks = group.size()
        with self._counter.timed(input_tensor.device):
            sent = message.pack(input_tensor.view(ranks, -1))
            wire = torch.empty_like(sent)
            dist.all_to_all_single(wire, sent, group=group)
            message.reduce(wire, output_tensor)
        self._counter.add((ranks - 1) * message.stride, (ranks - 1) * output_tensor.nbytes)


class Message:
    """How rows of ``numel`` numbers of a dtype, float32 or bfloat16, are written.

    Args:
        exact: first column and number of columns, for each part that is sent as it is.
    """

    def __init__(self, numel: int, dtype: torch.dtype, format: Format, exact: Sequence[tuple[int, int]] = ()) -> None:
        self.numel, self.dtype, self.format, self.exact = numel, dtype, format, exact
        self._codes = Layout(format=format, numel=numel).stride
        self._exact_bytes = sum(count for _, count in exact) * dtype.itemsize
        self.stride = self._codes + round_up(self._exact_bytes, ALIGNMENT)
        """Bytes of a row."""

    def pack(self, rows: torch.Tensor) -> torch.Tensor:
        """The bytes, uint8 (rows, stride), of (rows, numel) numbers; their memory may be overwritten afterwards."""
        codes = ops.quantize_pack(rows, rows.shape[0], self.format.element)
        if not self.exact:
            return codes
        wire = codes.new_zeros(rows.shape[0], self.stride)
        wire[:, : self._codes] = codes
        torch.cat([rows[:, start : start + count] for start, count in self.exact], 1, out=self._values(wire))
        return wire

    def unpack(self, wire: torch.Tensor, out: torch.Tensor) -> None:
        """Write the numbers into ``out``, contiguous (rows, numel)."""
        ops.unpack_out(wire[:, : self._codes], out, self.format.element)
        self._restore(self._values(wire), out)

    def reduce(self, wire: torch.Tensor, out: torch.Tensor) -> None:
        """Write the sum of all rows, added in their order in float32, into ``out``, contiguous (numel,)."""
        codes, element = wire[:, : self._codes], self.format.element
        if out.dtype == torch.float32:
            ops.reduce_segments_out(codes, out, element)
        else:
            out.copy_(ops.reduce_segments(codes, self.numel, element))
        if self.exact:
            self._restore(self._values(wire).sum(0, keepdim=True, dtype=torch.float32), out.unsqueeze(0))

    def _values(self, wire: torch.Tensor) -> torch.Tensor:
        """The exact columns of a wire, sharing its memory."""
        return wire[:, self._codes : self._codes + self._exact_bytes].view(self.dtype)

    def _restore(self, values: torch.Tensor, out: torch.Tensor) -> None:
        end = 0
        for start, count in self.exact:
            out[:, start : start + count] = values[:, end : end + count]
            end += count
