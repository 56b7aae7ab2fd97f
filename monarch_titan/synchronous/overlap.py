"""Sums the gradients of finished layers across replicas, while the backward pass computes the others.

A bucket counts as complete when its gradients were accumulated as often as in the step before. That covers
micro-batches, pipelines and a user's own passes alike. The guess decides only when a bucket is sent: if a gradient or
the replica's weight changes afterwards, ``is_outdated`` finds that, and all members sum again. Torch counts the
changes of a tensor, except those through ``.data``. So with a user's code, the gradients also get checksums.

A bucket duplicates its gradients, so they remain for another attempt. It is allocated when it is sent, by which time
the activations of its layer are free. A GPU without room for that has ``synchronous.in_place``.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from monarch_titan import upstream
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.rank.tensors import parameters_of, signature
from monarch_titan.synchronous.buckets import GradientBucket, divide
from monarch_titan.synchronous.in_place import InPlaceSum

logger = logging.getLogger(__name__)

FIRST_PAUSE_STEPS = 16
"""Steps without overlap after a wrong guess. The pause doubles each time."""

LONGEST_PAUSE_STEPS = 1024


class _Mark(NamedTuple):
    """Tells whether a bucket has changed."""

    changes: Sequence[object]
    """Its accumulations, the identity and the number of changes of each gradient, and the size of the checksums."""
    gradients: list[torch.Tensor]
    """They keep their identities while this refers to them."""
    weight: torch.Tensor
    checksums: list[torch.Tensor]
    """The gradients' ``signature``. Empty without a user's code."""


class OverlappedAllReduce:
    """Sends all buckets of a step but the last ahead. The last one travels in the attempt's buffer.

    Args:
        new_buffer: begins a sum over the current quorum.
        device: that of the gradients.
        on_sent: called with each bucket that is sent during the backward pass, on the stream of its gradients.
    """

    def __init__(
        self,
        model_parts: list[torch.nn.Module],
        new_buffer: Callable[[], SumBuffer],
        device: torch.device,
        *,
        has_user_code: bool,
        on_sent: Callable[[GradientBucket], None] = lambda _: None,
    ) -> None:
        self._has_user_code = has_user_code
        self._on_sent = on_sent
        self._model_parts = model_parts
        self._new_buffer = new_buffer
        self._device = device
        self._on_gpu = device.type == upstream.accelerator()
        self.parameters = parameters_of(model_parts)
        """All parameters of the model, as they were when the step began or, from ``end_passes`` on, as they are."""
        self._hooked: dict[int, torch.Tensor] = {}
        self.buckets = divide(model_parts, [])
        self._bucket_of: dict[int, int] = {}
        """The id of a parameter -> the index of its bucket."""
        self._is_divided = False
        """Whether the buckets of this step are fixed."""
        self._accumulated: Counter[int] = Counter()
        """Bucket -> accumulations into its gradients in this step."""
        self._expected: Counter[int] = Counter()
        """The same for the step before; empty if nothing is to be sent during the backward pass."""
        self._weight: Callable[[], torch.Tensor] | None = None
        """Set during the passes."""
        self._streams: list[torch.Stream] = []
        """The stream of the forward pass, then the other streams on which gradients were completed."""
        self._buffer: SumBuffer | None = None
        self._sent: list[_Mark] = []
        """For each bucket that was sent during the backward pass, its mark at that time."""
        self._paused_steps = 0
        self._next_pause = FIRST_PAUSE_STEPS

    # During the passes -----------------------------------------------------------------------------------------------

    def begin_passes(self, weight: Callable[[], torch.Tensor], *, overlaps: bool) -> None:
        """Begin a step. ``weight`` returns the replica's weight as a float32 number on the device, during a pass."""
        if self._buffer is not None:  # the passes begin again, but the peers have got those buckets
            return
        self.parameters = parameters_of(self._model_parts)
        self._is_divided = False
        self._expected = self._accumulated if overlaps and not self._paused_steps else Counter()
        self._accumulated = Counter()
        self._paused_steps = max(0, self._paused_steps - 1)
        self._weight = weight
        if self._on_gpu:
            self._streams = [torch.accelerator.current_stream()]
        elif upstream.accelerator() is not None:
            return  # with a hook, FSDP would wait for each gradient that it offloads
        for parameter in self.parameters:
            if parameter.requires_grad and id(parameter) not in self._hooked:
                self._hooked[id(parameter)] = parameter
                parameter.register_post_accumulate_grad_hook(self._on_gradient)

    @torch.compiler.disable
    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Count a gradient, and send the complete buckets. FSDP calls this after its reduction, on the same stream."""
        if self._weight is None:
            return
        if not self._is_divided:
            self._divide()
        if self._on_gpu and (stream := torch.accelerator.current_stream()) not in self._streams:
            self._streams.append(stream)
        self._accumulated[self._bucket_of.get(id(parameter), -1)] += 1
        while self._is_due(len(self._sent)):
            bucket = self.buckets[len(self._sent)]
            weight = self._weight()
            self._send(bucket, weight)
            self._sent.append(self._mark(len(self._sent), weight))
            self._on_sent(bucket)

    def _is_due(self, index: int) -> bool:
        is_complete = self._accumulated[index] >= self._expected[index]
        return bool(self._expected) and is_complete and index < len(self.buckets) - 1

    def _divide(self) -> None:
        self._is_divided = True
        trained = [each for each in self.parameters if each.requires_grad or each.grad is not None]
        if set(map(id, trained)) != self._bucket_of.keys():
            self.buckets = divide(self._model_parts, trained)
            self._bucket_of = {
                id(parameter): index for index, bucket in enumerate(self.buckets) for parameter in bucket.parameters
            }
            self._expected = Counter()

    def _send(self, bucket: GradientBucket, weight: torch.Tensor) -> None:
        # Only the stream of the activations can reuse their memory.
        with self._streams[0] if self._streams else contextlib.nullcontext():
            flat = torch.empty(bucket.numel, dtype=torch.float32, device=self._device)
        for stream in self._streams:
            torch.accelerator.current_stream().wait_stream(stream)
        bucket.write(flat, weight)
        self._buffer = self._buffer or self._new_buffer()
        self._buffer.send_ahead(flat)

    def _mark(self, index: int, weight: torch.Tensor) -> _Mark:
        bucket = self.buckets[index]
        gradients = [each.grad for each in bucket.parameters if each.grad is not None]
        changes = [self._accumulated[index], *((id(each), upstream.changes_of(each)) for each in gradients)]
        checksums = [signature(bucket.gradients())] if self._has_user_code and gradients else []
        return _Mark([*changes, *map(len, checksums)], gradients, weight, checksums)

    # After the passes ------------------------------------------------------------------------------------------------

    def end_passes(self) -> None:
        """Note that the passes of a step have ended."""
        self._weight = None
        self._streams = []
        self.parameters = parameters_of(self._model_parts)
        if not self._is_divided:
            self._divide()

    def send_rest(
        self, weight: torch.Tensor, *, divides_again: bool = False, in_place: InPlaceSum | None = None
    ) -> SumBuffer:
        """Send the buckets before the last that are not under way, and return their sum. A further call begins anew."""
        if divides_again:
            self._divide()
        buffer = self._buffer = self._buffer or self._new_buffer()
        rest = self.buckets[len(buffer.buckets) : -1]
        if in_place is not None:
            in_place.begin(rest)
        for bucket in rest:
            self._send(bucket, weight)
            if in_place is not None:
                in_place.replace(bucket, buffer)
        self._buffer = None
        return buffer

    def is_outdated(self, weight: torch.Tensor) -> torch.Tensor:
        """Return whether the buckets lack a gradient, or have one that has changed since it was sent.

        The result is a boolean on the device, for which the host does not wait. Call it once for each attempt.
        """
        sent = self._sent
        self._sent = []
        now = [self._mark(index, weight) for index in range(len(sent))]
        lacks_gradient = any(each.grad is not None and id(each) not in self._bucket_of for each in self.parameters)
        has_changed = lacks_gradient or [each.changes for each in sent] != [each.changes for each in now]
        if has_changed or not sent:
            return torch.full((), has_changed, device=self._device)
        differs = (torch.stack([each.weight for each in sent]) != weight).any()
        before, after = ([checksum for each in marks for checksum in each.checksums] for marks in (sent, now))
        if before:
            differs |= (torch.cat(before) != torch.cat(after)).any()
        return differs

    def pause(self) -> None:
        """Stop the overlap for some steps. All members do, because a bucket would only wait for the one that pauses."""
        self._paused_steps = self._next_pause
        self._next_pause = min(2 * self._next_pause, LONGEST_PAUSE_STEPS)
        logger.info(
            "Gradients have changed during their all-reduce. For %d steps, it follows the backward pass.",
            self._paused_steps,
        )
