"""FP8 all-gather and reduce-scatter for FSDP2 inside a replica.

All-gather: each rank quantizes its shard once and dequantizes all shards, including its own, so that all ranks compute
with bitwise identical parameters. The shards are not modified.

Reduce-scatter: each rank quantizes its gradient, an all-to-all sends each shard to its owner, and the owner sums in
float32 in rank order. A gradient is thus rounded once for any number of ranks. A ring would round at every hop, and no
library sums FP8 accurately.

In HSDP the all-reduce that follows stays in the dtype of the reduction.

A message has one row of bytes per shard. Columns that must not be quantized are called exact::

    one segment (format.py) of all columns
    the exact columns again, in their original dtype
    zero padding to a multiple of 16 bytes

FSDP sends a layer's small norms and routers in the same message as its matrices. Quantizing them too wastes one byte
per element but keeps a single segment, which takes one kernel to write and one to read.
"""

from __future__ import annotations

import functools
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
from monarch_titan.float8.counters import TrafficCounter, counter
from monarch_titan.float8.format import ALIGNMENT, BlockFormat, SegmentLayout, round_up
from monarch_titan.options.sections import Float8Comm
from monarch_titan.upstream import FsdpGroup

logger = logging.getLogger(__name__)

Aliases = Callable[[str], Sequence[str]]
"""Returns the other names by which ``float8_comm.skip`` can select a parameter."""


def install(model: nn.Module, config: Float8Comm, aliases: Aliases = lambda name: ()) -> None:
    """Install FP8 collectives in a model's FSDP modules, and log how many parameters they cover.

    Parameters whose name contains an entry of ``config.skip``, or that have fewer than two dimensions, are sent
    unquantized in their group's message. A group keeps FSDP's own collectives if they are at least half of its
    elements, or if it has fewer than ``config.min_numel`` elements.
    """
    names = {id(module): name for name, module in model.named_modules()}
    quantized = exact = untouched = gathered_as_they_are = 0
    for module in model.modules():
        for group in FsdpGroup.of(module) if isinstance(module, FSDPModule) else ():
            numels = group.shard_numels()
            keep = _exact(group, names, config.skip, aliases)
            kept = sum(numel for numel, kept in zip(numels, keep, strict=True) if kept)
            # An exact element costs a code plus its own bytes (3 instead of 2 in bfloat16), so half is break-even.
            if group.ranks == 1 or sum(numels) * group.ranks < config.min_numel or 2 * kept >= sum(numels):
                untouched += sum(numels) * group.ranks
                continue
            quantized += (sum(numels) - kept) * group.ranks
            exact += kept * group.ranks
            layouts = functools.partial(_GroupLayouts, group, keep, BlockFormat(element=config.format))
            if config.all_gather and group.transforms:
                gathered_as_they_are += sum(numels) * group.ranks
            elif config.all_gather:
                group.set_all_gather(Float8AllGather(layouts(gradients=False), counter("all_gather")))
            if config.reduce_scatter:
                group.set_reduce_scatter(Float8ReduceScatter(layouts(gradients=True), counter("reduce_scatter")))
    logger.info(
        "Parameters in this rank's FSDP groups: %s sent in FP8, %s unquantized in the same messages, %s by FSDP's "
        "own collectives.", f"{quantized:,}", f"{exact:,}", f"{untouched:,}",
    )  # fmt: skip
    if gathered_as_they_are:
        logger.warning(
            "float8_comm.all_gather does not apply to %s of them: their tensor subclass has its own all-gather.",
            f"{gathered_as_they_are:,}",
        )


def _exact(group: FsdpGroup, names: dict[int, str], skip: Sequence[str], aliases: Aliases) -> list[bool]:
    """Return, for each parameter of a group, whether it is sent unquantized."""
    named = [(f"{names[id(module)]}.{name}", parameter) for module, name, parameter in group.parameters()]
    return [
        parameter.ndim < 2 or any(pattern in each for each in (name, *aliases(name)) for pattern in skip)
        for name, parameter in named
    ]


class MessageLayout:
    """The wire layout of rows of ``numel`` float32 or bfloat16 values.

    Args:
        exact: (first column, number of columns) of each unquantized range.
    """

    def __init__(
        self, numel: int, dtype: torch.dtype, format: BlockFormat, exact: Sequence[tuple[int, int]] = ()
    ) -> None:
        self.numel = numel
        self.dtype = dtype
        self.format = format
        self.exact = exact
        self._codes = SegmentLayout(format=format, numel=numel).stride
        self._exact_bytes = sum(count for _, count in exact) * dtype.itemsize
        self.stride = self._codes + round_up(self._exact_bytes, ALIGNMENT)
        """Bytes of a row."""

    def pack(self, rows: torch.Tensor) -> torch.Tensor:
        """Encode (rows, numel) values as uint8 (rows, stride). The result does not alias the input."""
        wire = rows.new_empty(rows.shape[0], self.stride, dtype=torch.uint8)
        ops.quantize_pack_out(rows, wire[:, : self._codes], rows.shape[0], self.format.element)
        if self.exact:
            torch.cat([rows[:, start : start + count] for start, count in self.exact], 1, out=self._values(wire))
            wire[:, self._codes + self._exact_bytes :].zero_()
        return wire

    def unpack(self, wire: torch.Tensor, out: torch.Tensor) -> None:
        """Decode a message into ``out``, contiguous (rows, numel)."""
        ops.unpack_out(wire[:, : self._codes], out, self.format.element)
        self._restore(self._values(wire), out)

    def reduce(self, wire: torch.Tensor, out: torch.Tensor) -> None:
        """Write the sum of all rows, added in their order in float32, into ``out``, contiguous (numel,)."""
        ops.reduce_segments_out(wire[:, : self._codes], out, self.format.element)
        if self.exact:
            self._restore(self._values(wire).sum(0, keepdim=True, dtype=torch.float32), out.unsqueeze(0))

    def _values(self, wire: torch.Tensor) -> torch.Tensor:
        """Return a view of a message's exact columns."""
        return wire[:, self._codes : self._codes + self._exact_bytes].view(self.dtype)

    def _restore(self, values: torch.Tensor, out: torch.Tensor) -> None:
        end = 0
        for start, count in self.exact:
            out[:, start : start + count] = values[:, end : end + count]
            end += count


class _GroupLayouts:
    """The message layouts of a group's parameters or of their gradients, cached by size and dtype.

    A message is not quantized if its dtype is unsupported (FSDP sends mixed dtypes as bytes), or if it lacks some of
    the group's parameters (FSDP omits parameters without a gradient).
    """

    def __init__(self, group: FsdpGroup, exact: list[bool], format: BlockFormat, *, gradients: bool) -> None:
        self._group = group
        self._exact = exact
        self._format = format
        self._gradients = gradients
        self._messages: dict[tuple[int, torch.dtype], MessageLayout | None] = {}

    def message(self, numel: int, dtype: torch.dtype) -> MessageLayout | None:
        """Return the layout for a shard of ``numel`` elements, or None to send it unquantized."""
        if (numel, dtype) not in self._messages:
            self._messages[numel, dtype] = self._new(numel, dtype)
        return self._messages[numel, dtype]

    def _new(self, numel: int, dtype: torch.dtype) -> MessageLayout | None:
        numels = self._group.shard_numels()
        if dtype not in FLOATS or sum(numels) != numel:
            logger.warning(
                "FSDP messages of %d %s elements are sent without FP8: unsupported dtype or partial group.",
                numel,
                dtype,
            )
            return None
        exact_ranges = []
        start = 0
        for index in self._group.gradient_order() if self._gradients else range(len(numels)):
            count = numels[index]
            exact = self._exact[index]
            if exact and exact_ranges and sum(exact_ranges[-1]) == start:
                exact_ranges[-1] = (exact_ranges[-1][0], exact_ranges[-1][1] + count)
            elif exact and count:
                exact_ranges.append((start, count))
            start += count
        return MessageLayout(numel, dtype, self._format, exact_ranges)


class _Allocator:
    """The buffer allocation that FSDP requires of a custom collective."""

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return torch.empty(*size, dtype=dtype, device=device)


class Float8AllGather(_Allocator):
    """FP8 collective for one parameter group; implements ``torch.distributed.fsdp``'s ``AllGather``."""

    def __init__(self, layout: _GroupLayouts, counter: TrafficCounter) -> None:
        self._layout = layout
        self._counter = counter

    def __call__(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> dist.Work | None:
        """Gather (numel,) from each rank into (ranks * numel,). The input is a view into the output.

        With ``async_op``, the result is ready after waiting for the returned work, on the waiting stream.
        """
        message = self._layout.message(input_tensor.numel(), input_tensor.dtype)
        if message is None:
            return dist.all_gather_single(output_tensor, input_tensor, group=group, async_op=async_op)
        ranks = group.size()
        counter = self._counter
        device = input_tensor.device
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
            assert work is not None  # it is asynchronous
            with counter.timed(device):
                work.wait()
                message.unpack(wire, output_tensor.view(ranks, -1))

        return _DeferredWork(unpack, keep=(sent, wire))


class _DeferredWork(dist.Work):
    """Work that runs ``finish`` in the first call of ``wait``."""

    def __init__(self, finish: Callable[[], None], keep: Any) -> None:
        super().__init__()
        self._finish: Callable[[], None] | None = finish
        self._keep = keep
        """Buffers that must stay alive until the transfer ends."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait with the process group's timeout; ``timeout`` is ignored."""
        if self._finish is not None:
            self._finish()
            self._finish = self._keep = None
        return True


class Float8ReduceScatter(_Allocator):
    """FP8 collective for one parameter group; implements ``torch.distributed.fsdp``'s ``ReduceScatter``."""

    def __init__(self, layout: _GroupLayouts, counter: TrafficCounter) -> None:
        self._layout = layout
        self._counter = counter

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> None:
        """Sum (ranks * numel,) over all ranks and write this rank's shard, (numel,), to the output.

        FSDP ignores the return value, so on return the result is ready or queued on the current stream. Raises
        ValueError for anything but a synchronous sum.
        """
        if op != dist.ReduceOp.SUM or async_op:
            raise ValueError(
                f"FP8 gradients support only a synchronous reduction by sum, got {op} with async_op={async_op}."
            )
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
