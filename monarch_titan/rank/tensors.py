"""Operations on sharded tensors: local shards, transfers to the CPU and hashes."""

from __future__ import annotations

import copy
import functools
import hashlib
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, SupportsFloat, TypeVar

import torch
import torch.distributed as dist
import xxhash
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from monarch_titan import upstream
from monarch_titan.titan.model.model_parts import local

T = TypeVar("T")

CHUNK = 2**24
"""Elements per pass of ``checksums``, which needs 32 bytes of temporary memory for each."""

PIECE = 2**26
"""Elements of a state in host memory that are on the device together, unless one tensor has more."""

INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Bytes per element -> the integer type that views its bits."""

SUMS = "sums"
"""The purpose of the side stream on which replicas exchange."""


def sharded(model: torch.nn.Module) -> torch.nn.Module:
    """Reshard the model and return it. Validation has no backward pass, so FSDP leaves some parameters gathered."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()
    return model


def parameters_of(model_parts: Iterable[torch.nn.Module]) -> list[torch.Tensor]:
    """Return all parameters of a model, sharded. Do not call it during a pass."""
    return [parameter for model in model_parts for parameter in sharded(model).parameters()]


def persistent_buffers(model: torch.nn.Module) -> list[torch.Tensor]:
    """Return the buffers that are in a model's checkpoints. The others are computed tables, or counts of one step."""
    saved = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()}
    return [buffer for buffer in model.buffers() if id(buffer) in saved]


def shard_like(tensor: torch.Tensor, shard: torch.Tensor) -> torch.Tensor:
    """Wrap ``shard`` without copying in a DTensor laid out like ``tensor``, so that checkpoints can reshard it.

    If ``tensor`` is not a DTensor, return ``shard`` itself.
    """
    if not isinstance(tensor, DTensor):
        return shard
    return upstream.as_dtensor(shard, tensor)


def local_gradient(parameter: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a gradient that exists."""
    assert parameter.grad is not None
    return local(parameter.grad)


def ranks_per_shard(tensor: torch.Tensor) -> int:
    """Return the number of the replica's ranks that hold the same shard of a tensor."""
    if not isinstance(tensor, DTensor):
        return 1
    return math.prod(tensor.device_mesh.size(dim) for dim, each in enumerate(tensor.placements) if each.is_replicate())


def host_copies(state: Any) -> Any:
    """Return a deep copy of nested dictionaries and lists, with their tensors on the CPU."""
    if isinstance(state, torch.Tensor):
        return host_copy(state)
    if type(state) is dict:
        return {key: host_copies(value) for key, value in state.items()}
    return type(state)(map(host_copies, state)) if type(state) in (list, tuple) else copy.deepcopy(state)


def host_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Copy this rank's shard to CPU memory, even if it is already there."""
    return local(tensor).to("cpu", copy=True)


def on_device(tensors: Iterable[torch.Tensor], device: torch.device) -> Iterator[torch.Tensor]:
    """Yield tensors for reading on a device, one at a time and without a wait. Those that are there are not copied."""
    return (tensor.to(device, non_blocking=True) for tensor in tensors)


def pieces_on_device(flat: torch.Tensor, device: torch.device) -> Iterator[torch.Tensor]:
    """Yield a flat tensor for reading on a device: whole if it is there, and otherwise in pieces."""
    return on_device([flat] if flat.device.type == device.type else flat.split(PIECE), device)


def fetch(tensor: torch.Tensor) -> Callable[[], torch.Tensor]:
    """Queue a copy to the CPU. The function that returns it waits only if nothing has waited for the stream since."""
    if tensor.is_cpu:
        return lambda: tensor
    on_host = tensor.to("cpu", non_blocking=True)  # into pinned memory
    copied = torch.accelerator.current_stream().record_event()

    def result() -> torch.Tensor:
        if not copied.query():
            copied.synchronize()
        return on_host

    return result


def mark_stream() -> Callable[[], None]:
    """Return a function with which another thread sleeps until the GPU has done the work that is queued by now."""
    event = torch.get_device_module().Event(blocking=True)  # any other wait would keep a core busy
    event.record()
    return on_this_device(event.synchronize)


def wait_for_stream() -> None:
    """Wait until the GPU, if there is one, has done the work that is queued on the current stream."""
    if upstream.accelerator() is not None:
        torch.accelerator.current_stream().synchronize()


def live(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard for a state dict without copying it. A tensor subclass is pickled, so it is copied."""
    shard = local(tensor)
    return shard if type(shard) is torch.Tensor else host_copy(shard)


@functools.cache
def _side_stream(device: int, purpose: str) -> torch.Stream:
    """Return a device's stream for background work. It is reused, because freed memory stays cached per stream.

    On AMD GPUs, streams of one priority share hardware queues. A sum that waits for peers must not be in training's.
    """
    return torch.Stream(device, priority=-1 if purpose == SUMS else 0)


def on_this_device(call: Callable[[], T]) -> Callable[[], T]:
    """Wrap ``call`` for another thread, which would start on device 0, to run on this thread's device and stream."""
    if upstream.accelerator() is None:
        return call
    device = torch.accelerator.current_device_index()
    stream = torch.accelerator.current_stream()

    def run() -> T:
        torch.accelerator.set_device_index(device)
        torch.accelerator.set_stream(stream)
        return call()

    return run


def on_side_stream(call: Callable[[], T], purpose: str = SUMS) -> Callable[[], T]:
    """Wrap ``call`` for a new thread, to run after the GPU work queued so far and concurrently with later work.

    On the training stream, the next step would wait for the call. Only calls of one ``purpose`` share a stream.
    """
    if upstream.accelerator() is None:
        return call
    stream = _side_stream(torch.accelerator.current_device_index(), purpose)
    ready = torch.accelerator.current_stream().record_event()

    def run() -> T:
        torch.accelerator.set_stream(stream)
        # If this wait were queued when the call is wrapped, it would also hold up earlier calls on the stream.
        stream.wait_event(ready)
        result = call()
        stream.synchronize()
        return result

    return on_this_device(run)


def queue_on_side_stream(call: Callable[[], T]) -> Callable[[], T]:
    """Run a call that only queues GPU work, as ``on_side_stream`` would, but on this thread and without a wait.

    Returns a function that makes the current stream wait for that work, and returns the call's result.
    """
    if upstream.accelerator() is None:
        done = call()
        return lambda: done
    stream = _side_stream(torch.accelerator.current_device_index(), SUMS)
    stream.wait_stream(torch.accelerator.current_stream())
    with stream:
        result = call()

    def join() -> T:
        torch.accelerator.current_stream().wait_stream(stream)
        return result

    return join


def digest(tensors: Iterable[torch.Tensor]) -> str:
    """Return the first 16 hex digits of the SHA-256 of the local shards, to compare replicas bit for bit.

    GPU tensors can total tens of gigabytes, so they are first reduced to checksums on the device.
    """
    sha = hashlib.sha256()
    for tensor in tensors:
        shard = local(tensor).contiguous().view(-1)
        if not shard.is_cpu:
            shard = checksums(shard).cpu()
        sha.update(shard.view(torch.uint8).numpy().data)
    return sha.hexdigest()[:16]


def quick_checksum(tensors: Iterable[torch.Tensor]) -> int:
    """Return a hash of the ``signature`` of the local shards, which must be on one device."""
    return quick_checksums(ShardSignature(tensors))[0]


def quick_checksums(*signatures: ShardSignature) -> list[int]:
    """Return a hash of each signature, with one wait for their device."""
    tensors = [each.tensor() for each in signatures]
    filled = [each for each in tensors if len(each)]
    numbers = iter(torch.cat(filled).tolist() if filled else [])
    lists = [list(itertools.islice(numbers, len(each))) for each in tensors]
    return [xxhash.xxh3_64_intdigest(repr(each).encode()) if each else 0 for each in lists]


def signature(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return the ``ShardSignature`` of some tensors."""
    return ShardSignature(tensors).tensor()


class ShardSignature:
    """The wrapping sum of each local shard's bits, and its extremes. No shard is copied or kept.

    Any change of one element changes the sum. Flips of high bits can cancel in it, but not in the extremes. Unlike
    ``digest``, it misses elements that swap places within a tensor.
    """

    def __init__(self, tensors: Iterable[torch.Tensor] = ()) -> None:
        self._sums: list[torch.Tensor] = []
        self._extremes: list[torch.Tensor] = []
        self.add(tensors)

    def add(self, tensors: Iterable[torch.Tensor]) -> None:
        for shard in (local(tensor) for tensor in tensors if not tensor.is_meta):
            self._sums.append(bit_sum(shard))
            self._extremes += _extremes([shard])

    def tensor(self) -> torch.Tensor:
        """Return the figures as integers."""
        if not self._sums:
            return torch.zeros(0, dtype=torch.int32)
        sums = torch.stack(self._sums)
        if not self._extremes:
            return sums
        without_negative_zero = torch.stack(self._extremes).float() + 0.0
        return torch.cat([sums, without_negative_zero.view(torch.int32)])


def bit_sum(shard: torch.Tensor) -> torch.Tensor:
    """Return the wrapping sum of a plain tensor's bits, which is the same in any order of addition."""
    bits = INTEGERS[shard.element_size()]
    return shard.view(bits).sum(dtype=bits)


def _has_magnitude(shard: torch.Tensor) -> bool:
    return shard.is_floating_point() and shard.element_size() > 1 and shard.numel() > 0


def _extremes(shards: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    return [extreme for shard in filter(_has_magnitude, shards) for extreme in shard.aminmax()]


def checksums(tensor: torch.Tensor) -> torch.Tensor:
    """Return two int64 sums over the bits of a flat tensor, independent of the device and the order of addition.

    The first sum weights each element by an odd number derived from its index, so any flipped bit changes it. The
    second uses the square of that weight, to catch two changes that cancel in the first.
    """
    bits = tensor.view(INTEGERS[tensor.element_size()])
    sums = torch.zeros(2, dtype=torch.int64, device=tensor.device)
    for start in range(0, bits.numel(), CHUNK):
        chunk = bits[start : start + CHUNK].to(torch.int64)
        weights = 2 * torch.arange(start, start + chunk.numel(), device=tensor.device) + 1
        weighted = chunk * weights
        sums += torch.stack([weighted.sum(), (weighted * weights).sum()])
    return sums


def total_norm(tensors: Iterable[torch.Tensor], order: float = 2.0) -> torch.Tensor:
    """Return the norm of all local shards together, or 0. A GPU takes a few launches, however many they are."""
    return torch.nn.utils.get_total_norm([shard for shard in map(local, tensors) if shard.numel()], order)


def has_finite_norm(tensors: Iterable[torch.Tensor]) -> bool:
    """Return whether the norm of the local shards is finite, which implies that all of their elements are."""
    return bool(total_norm(tensors).isfinite())


def largest_magnitude(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return the largest absolute value in the local shards, or 0. Integers and FP8 do not count. A NaN propagates."""
    shards = list(filter(_has_magnitude, map(local, tensors)))
    if any(shard.is_cpu for shard in shards):  # where that norm takes 10 times as long as the extremes
        return torch.stack(_extremes(shards)).abs().max()
    return total_norm(shards, math.inf)


def largest_distance(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> torch.Tensor:
    """Return the largest difference between two elements of a pair of tensors, or 0."""
    return largest_element(local(one - other) for one, other in pairs)


def largest_element(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return the largest absolute value in some plain tensors, or 0. Only one of them has to exist at a time."""
    extremes = _extremes(tensors)
    return torch.stack(extremes).abs().max() if extremes else torch.zeros(())


def all_equal(pairs: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> bool:
    """Return whether each pair of tensors has the same bits. The host waits for a GPU once, not for each pair.

    The second tensor of a pair may be in host memory.
    """
    bits = [(a.view(kind := INTEGERS[a.element_size()]), b.view(kind)) for a, b in pairs]
    if all(a.is_cpu for a, _ in bits):
        return all(itertools.starmap(torch.equal, bits))
    return not torch.stack([(a != b.to(a.device, non_blocking=True)).any() for a, b in bits]).any()


def rank_count() -> int:
    """Return the number of the replica's ranks; 1 without a process group."""
    return dist.get_world_size() if dist.is_initialized() else 1


def from_all_ranks(value: T) -> list[T]:
    """Return the values of all ranks of the replica. All ranks must call this together."""
    values = [value] * rank_count()
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


def from_rank_0(call: Callable[[], T]) -> T:
    """Run ``call`` on rank 0 and return its result on all ranks of the replica."""
    result: list[Any] = [call() if dist.get_rank() == 0 else None]
    if rank_count() > 1:
        dist.broadcast_object_list(result, src=0)
    return result[0]


def on_all_ranks(holds: bool, device: torch.device) -> bool:
    """Return whether ``holds`` is true on all ranks of the replica. All ranks must call this together."""
    everywhere = torch.tensor(float(holds), device=device)
    if rank_count() > 1:
        dist.all_reduce(everywhere, dist.ReduceOp.MIN)
    return bool(everywhere)


def significant(value: SupportsFloat | None) -> float | None:
    """Round a number for an event to 6 significant digits."""
    return None if value is None else float(f"{float(value):.6g}")
