"""Between the sum of the gradients and the end of the step, only values that all members share decide.

The synchronous mode demands weights that are equal bit for bit. So each input of an update is the same in all members:

    the gradients                      their mean
    which parameters have a gradient   those that have one in any member
    the experts' token counts          their sum
    the largest attention logits       their maximum
    small persistent float buffers     those of the first member, as in DistributedDataParallel
    sums over a replica's ranks        added in the order of the ranks; the gradient norm is one
    torch's random numbers             seeded with the run's seed and the step
    weights, optimizer and schedule    equal before the update, by healing and by ``quorum.replica_comparison``
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import torch

from monarch_titan import upstream
from monarch_titan.quorum.buffer import SumBuffer
from monarch_titan.rank.randomness import seeded
from monarch_titan.rank.tensors import digest, local, persistent_buffers, rank_count
from monarch_titan.titan.model.step_figures import StepFigures

LARGEST_BUFFER = 2**16
"""Elements. A larger buffer is a table or a queue, which would cost too much to send in every step."""


class SharedUpdate:
    """Adds those inputs to one rank's sums, and gives them to its updates. Its methods are in the order of a step.

    Args:
        seed: that of the run.
    """

    def __init__(self, model_parts: Sequence[torch.nn.Module], device: torch.device, seed: int) -> None:
        self._device = device
        self._seed = seed
        self._figures = StepFigures(model_parts)
        buffers = (local(buffer) for model in model_parts for buffer in persistent_buffers(model))
        self._buffers = list(filter(_is_shared, buffers))
        """A buffer that a model replaces is no longer shared, so the size of the sum stays the same in all members."""
        self._has_shared_buffers = False
        self._update = contextlib.ExitStack()

    def begin_passes(self, *, healed: bool) -> None:
        """Begin a step. A peer's state may have come with the figures of that peer's passes."""
        self._has_shared_buffers = False
        if healed:
            self._figures.clear()

    def terms(self, rank: int, members: int, *, contributes: bool) -> dict[str, torch.Tensor]:
        """Return the terms that the member with this rank in the quorum adds to the sum."""
        terms = {}
        if counts := self._figures.counts():
            terms["counts of experts"] = self._flat(counts, is_sent=contributes)
        if self._buffers:
            terms["buffers"] = self._flat(self._buffers, is_sent=rank == 0)
        if maxima := self._figures.maxima():
            own = self._flat(maxima, is_sent=contributes)
            terms["maxima"] = torch.nn.functional.pad(own, (rank * len(own), (members - rank - 1) * len(own)))
        return terms

    def _flat(self, tensors: list[torch.Tensor], *, is_sent: bool) -> torch.Tensor:
        if not is_sent:
            return torch.zeros(sum(each.numel() for each in tensors), dtype=torch.float32, device=self._device)
        return torch.cat([each.reshape(-1) for each in tensors]).to(self._device, torch.float32)

    def begin_update(self, total: SumBuffer, step: int) -> None:
        """Take the terms of a committed sum into the model, and share the rest until ``end_update``."""
        if counts := self._figures.counts():
            _fill(counts, total["counts of experts"])
        if self._buffers:
            _fill(self._buffers, total["buffers"])
        if maxima := self._figures.maxima():
            _fill(maxima, total["maxima"].view(-1, sum(map(len, maxima))).amax(0))
        self._has_shared_buffers = True
        if rank_count() > 2:  # two numbers have the same sum in either order
            self._update.enter_context(upstream.sums_in_rank_order())
        self._update.enter_context(seeded(self._seed, step))

    def end_update(self) -> None:
        """End the step, with or without an update."""
        self._update.close()
        self._figures.clear()  # or the next sum would count them once for each member

    def bias_digest(self) -> str:
        """Return a hash of the routing biases, or "" if this rank's last passes had no update."""
        return digest(self._figures.biases()) if self._has_shared_buffers else ""


def _is_shared(buffer: torch.Tensor) -> bool:
    """Return whether a buffer is small, can be written, and has numbers that float32 holds exactly."""
    is_exact = buffer.dtype in (torch.float32, torch.bfloat16, torch.float16)
    return is_exact and buffer.is_contiguous() and 0 < buffer.numel() <= LARGEST_BUFFER


def _fill(tensors: list[torch.Tensor], flat: torch.Tensor) -> None:
    pieces = flat.to(tensors[0].device).split([each.numel() for each in tensors])
    upstream.copy_all(tensors, [piece.view(each.shape) for piece, each in zip(pieces, tensors, strict=True)])
