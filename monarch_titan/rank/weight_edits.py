"""Finds the parameters that a user's code edits outside an optimizer's step, as when it prunes or resets them.

An edit is part of the pseudo-gradient, and the outer optimizer would scale it and repeat it with its momentum. Taking
it out of there would need the weights from before it. So the next outer step gives an edited parameter the plain mean
of the replicas' values, which keeps the edit, and begins its momentum anew. Edits that differ between replicas are the
exception: see ``diloco.differing_edits``.

An edit shows in the sums of the *segments*, which are rows or parts of wide ones. A tensor's version would miss one
through ``.data``, and the sum of its bits misses a factor of 2.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Collection, Generator
from typing import Any

import numpy
import torch
import torch.distributed as dist

from monarch_titan.rank.state_parts import StatePart, StateScope, pickled
from monarch_titan.rank.tensors import from_all_ranks, live, local, rank_count

MAX_SEGMENTS = 16
"""In a row. A shard may have only a few rows, whose sums would say little about how far the replicas differ."""

MIN_SEGMENT_LENGTH = 16


class WeightEdits:
    """The edited parameters of one rank, from an edit until their outer step.

    Args:
        parameters: those that outer steps synchronise, with their names. Empty if no code can edit them.
    """

    def __init__(self, parameters: Collection[tuple[str, torch.Tensor]]) -> None:
        self._parameters = dict(parameters)
        self._names: set[str] = set()
        self._sums: torch.Tensor | None = None
        """The sums of all segments, while a user's code runs."""
        self._edited_segments: torch.Tensor | None = None
        """Those that are not in ``_names`` yet. They stay on the device, so that no step waits for it."""
        self._shifts: torch.Tensor | None = None

    @property
    def are_possible(self) -> bool:
        return bool(self._parameters)

    # While a user's code runs ----------------------------------------------------------------------------------------

    @property
    def is_watching(self) -> bool:
        return self._sums is not None

    def watch(self, is_wanted: bool) -> None:
        """Begin or end a time in which any change of a parameter is an edit."""
        if self._parameters and is_wanted != self.is_watching:
            sums = self._compare()
            self._sums = sums if is_wanted else None

    @contextlib.contextmanager
    def watching(self, is_wanted: bool = True) -> Generator[None]:
        """``watch`` during a block."""
        before = self.is_watching
        self.watch(is_wanted)
        try:
            yield
        finally:
            self.watch(before)

    def _compare(self) -> torch.Tensor:
        """Note the segments that have changed since ``_sums``, and return the present sums."""
        sums = self._segment_sums()
        if self._sums is not None:
            edited = sums != self._sums
            self._edited_segments = edited if self._edited_segments is None else edited | self._edited_segments
            self._all_shifts().add_(sums - self._sums)
        return sums

    @torch.no_grad()
    def _segment_sums(self) -> torch.Tensor:
        return torch.cat([segment_sums(local(each)) for each in self._parameters.values()])

    def _all_shifts(self) -> torch.Tensor:
        if self._shifts is None:
            self._shifts = torch.zeros_like(self._segment_sums())
        return self._shifts

    def _by_name(self, values: torch.Tensor) -> dict[str, torch.Tensor]:
        counts = [segments(local(each)).shape[:-1].numel() for each in self._parameters.values()]
        return dict(zip(self._parameters, values.split(counts), strict=True))

    # For the outer step ----------------------------------------------------------------------------------------------

    def names(self) -> set[str]:
        """Return the names of the parameters whose local shards are edited. This may wait for the device."""
        if self.is_watching:
            self._sums = self._compare()
        if self._edited_segments is not None:
            edited = self._by_name(self._edited_segments.cpu())
            self._names.update(name for name in edited if edited[name].any())
            self._edited_segments = None
        return set(self._names)

    def share(self) -> bool:
        """Add the edits of the replica's other ranks, and return whether there are any. All ranks call this."""
        everywhere = set().union(*from_all_ranks(self.names())) if self._parameters else set()
        self._names = everywhere & self._parameters.keys()
        return bool(everywhere)

    def shifts(self) -> dict[str, torch.Tensor]:
        """Return for each parameter what the edits have added to the sum of each segment. NaN: that is not known."""
        return self._by_name(self._all_shifts()) if self._parameters else {}

    def note_sent(self, names: Collection[str]) -> None:
        """Tell the edits that are in a sum from those during its delay. If the sum fails, ``reset`` gets them back."""
        self._names = self.names().difference(names)

    def reset(self, names: Collection[str] = ()) -> None:
        """Take the parameters as they are now, with only these edited."""
        self._names = set(names)
        if names:
            for name, shifts in self.shifts().items():
                if name not in names:
                    shifts.zero_()
        else:
            self._shifts = None
        self._edited_segments = None
        if self.is_watching:
            self._sums = self._segment_sums()

    # The state -------------------------------------------------------------------------------------------------------

    def parts(self) -> list[StatePart]:
        """Return its parts of the state, which have to follow the global parameters.

        A healing replica starts from those. So it also gets the edited parameters, or it would dilute the edit.
        """
        return [
            StatePart("edited_parameters", StateScope.SHARED, self.shards, self._load),
            # A checkpoint has the keys of all ranks together.
            StatePart(
                "edits", StateScope.CHECKPOINT, lambda: _flags(self.names()), self._load_names, template=self._template
            ),
            pickled("edit_shifts", StateScope.ALL, self._save_shifts, self._load_shifts),
        ]

    def shards(self) -> dict[str, torch.Tensor]:
        """Return the edited shards by name, without copying them."""
        return {name: live(self._parameters[name]) for name in sorted(self.names())}

    @torch.no_grad()
    def _load(self, shards: dict[str, torch.Tensor]) -> None:
        for name, shard in shards.items():
            local(self._parameters[name]).copy_(shard)
        self._load_names(shards)

    def _load_names(self, names: Collection[str]) -> None:
        self.reset(names)
        for name in names:
            self.shifts()[name].fill_(math.nan)

    def _save_shifts(self) -> dict[tuple[str, int, int], numpy.ndarray]:
        shifts = self.shifts() if (names := self.names()) else {}
        return {_key(name): shifts[name].cpu().numpy() for name in sorted(names)}

    def _load_shifts(self, saved: dict[tuple[str, int, int], numpy.ndarray]) -> None:
        for name in self._names:
            own = self.shifts()[name]
            if (values := saved.get(_key(name))) is not None and values.shape == own.shape:
                own.copy_(torch.from_numpy(values))

    def _template(self, names: Collection[str]) -> dict[str, Any]:
        return _flags(self._parameters.keys() & names)


def segments(shard: torch.Tensor) -> torch.Tensor:
    """Return a view whose last dimension is a segment. In a vector, that is one element."""
    if shard.dim() < 2:
        return shard.unsqueeze(-1)
    return shard.unflatten(-1, _division(shard.shape[-1]))


@functools.cache
def _division(width: int) -> tuple[int, int]:
    most = max(1, min(MAX_SEGMENTS, width // MIN_SEGMENT_LENGTH))
    count = max(each for each in range(1, most + 1) if width % each == 0)
    return count, width // count


def segment_sums(shard: torch.Tensor) -> torch.Tensor:
    """Return them flat, in float32."""
    return segments(shard).sum(-1, dtype=torch.float32).reshape(-1)


def _key(name: str) -> tuple[str, int, int]:
    """Name this rank's rows of a parameter. A run may resume with other ranks."""
    return name, dist.get_rank() if rank_count() > 1 else 0, rank_count()


def _flags(names: Collection[str]) -> dict[str, bool]:
    return dict.fromkeys(sorted(names), True)
