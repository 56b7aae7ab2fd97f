"""Finds the parameters that a user's code edits outside an optimizer's step, as when it prunes or resets them.

An edit is part of the pseudo-gradient, and the outer optimizer would scale it and repeat it with its momentum. Taking
it out of there would need the weights from before it. So the next outer step gives an edited parameter the plain mean
of the replicas' values, which keeps the edit, and begins its momentum anew.

The sums of the rows show an edit. A tensor's version would miss one through ``.data``, and the sum of its bits misses a
factor of 2.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Generator
from typing import Any

import torch

from monarch_titan.training.state.parts import Part, Use
from monarch_titan.training.tensors import from_all_ranks, live, local


class WeightEdits:
    """The edited parameters of one rank, from an edit until their outer step.

    Args:
        parameters: those that outer steps synchronise, with their names. Empty if no code can edit them.
    """

    def __init__(self, parameters: Collection[tuple[str, torch.Tensor]]) -> None:
        self._parameters = dict(parameters)
        self._names: set[str] = set()
        self._sums: torch.Tensor | None = None
        """The sums of all rows, while a user's code runs."""
        self._edited_rows: torch.Tensor | None = None
        """Those that are not in ``_names`` yet. They stay on the device, so that no step waits for it."""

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
        """Note the rows that have changed since ``_sums``, and return the present sums."""
        sums = self._row_sums()
        if self._sums is not None:
            edited = sums != self._sums
            self._edited_rows = edited if self._edited_rows is None else edited | self._edited_rows
        return sums

    @torch.no_grad()
    def _row_sums(self) -> torch.Tensor:
        shards = map(local, self._parameters.values())
        sums = (each.sum(-1, dtype=torch.float32) if each.dim() > 1 else each.float() for each in shards)
        return torch.cat([each.reshape(-1) for each in sums])

    # For the outer step ----------------------------------------------------------------------------------------------

    def names(self) -> set[str]:
        """Return the names of the parameters whose local shards are edited. This may wait for the device."""
        if self.is_watching:
            self._sums = self._compare()
        if self._edited_rows is not None:
            shapes = (local(each).shape for each in self._parameters.values())
            rows = self._edited_rows.cpu().split([math.prod(each[:-1] or each) for each in shapes])
            self._names.update(name for name, edited in zip(self._parameters, rows, strict=True) if edited.any())
            self._edited_rows = None
        return set(self._names)

    def share(self) -> bool:
        """Add the edits of the replica's other ranks, and return whether there are any. All ranks call this."""
        everywhere = set().union(*from_all_ranks(self.names())) if self._parameters else set()
        self._names = everywhere & self._parameters.keys()
        return bool(everywhere)

    def reset(self, names: Collection[str] = ()) -> None:
        """Take the parameters as they are now, with only these edited."""
        self._names = set(names)
        self._edited_rows = None
        if self.is_watching:
            self._sums = self._row_sums()

    # The state -------------------------------------------------------------------------------------------------------

    def parts(self) -> list[Part]:
        """Return its parts of the state, which have to follow the global parameters.

        A healing replica starts from those. So it also gets the edited parameters, or it would dilute the edit.
        """
        return [
            Part("edited_parameters", Use.SHARED, self.shards, self._load),
            # A checkpoint has the keys of all ranks together.
            Part("edits", Use.CHECKPOINT, lambda: _flags(self.names()), self.reset, template=self._template),
        ]

    def shards(self) -> dict[str, torch.Tensor]:
        """Return the edited shards by name, without copying them."""
        return {name: live(self._parameters[name]) for name in sorted(self.names())}

    @torch.no_grad()
    def _load(self, shards: dict[str, torch.Tensor]) -> None:
        for name, shard in shards.items():
            local(self._parameters[name]).copy_(shard)
        self.reset(shards)

    def _template(self, names: Collection[str]) -> dict[str, Any]:
        return _flags(self._parameters.keys() & names)


def _flags(names: Collection[str]) -> dict[str, bool]:
    return dict.fromkeys(sorted(names), True)
