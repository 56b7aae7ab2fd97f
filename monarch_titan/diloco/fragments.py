"""A fragment of the parameters, and the arithmetic of its windows. ``outer_state.py`` keeps the rest."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist

from monarch_titan.diloco.outer_check import OuterStepCheck
from monarch_titan.diloco.outer_state import OuterState
from monarch_titan.rank.tensors import (
    ShardSignature,
    all_equal,
    has_finite_norm,
    largest_distance,
    largest_element,
    local,
    rank_count,
    ranks_per_shard,
)
from monarch_titan.snapshots.serialization import is_plain

if TYPE_CHECKING:
    from monarch_titan.options.sections import FaultTolerance

MIN_WEIGHT_WITH_FEEDBACK = 0.25
"""Smallest divisor of a sum that includes residuals, in whole windows.

The residuals are not weighted, so a smaller divisor would amplify them.
"""


class ParameterSurvey(NamedTuple):
    """The result of a pass over the global parameters, on the device."""

    signature: ShardSignature
    distance: torch.Tensor
    """The largest distance of a weight from its global value."""


class Fragment:
    """Parameters that are synchronised together, and this replica's steps since their last outer step.

    Args:
        state: has the parameters, DTensor or not, of any shape and float dtype; only local shards are used.
    """

    def __init__(self, state: OuterState) -> None:
        self.state = state
        self.names = [name for name, _ in state.parameters]
        self._parameters = [parameter for _, parameter in state.parameters]
        self.steps = 0
        """Inner steps since this fragment's last outer step."""
        self.skipped = 0
        """Those of ``steps`` that this replica has not trained."""
        self._masked = 0.0
        self._tokens: list[tuple[torch.Tensor, int]] = []
        """Arguments of ``count_tokens`` that are not in ``_masked`` yet."""

    def count_tokens(self, counted: torch.Tensor | int, full: int) -> None:
        """Note that a trained step had ``counted`` tokens in its loss, where a full step has ``full``."""
        if isinstance(counted, torch.Tensor):
            self._tokens.append((counted, full))
        else:  # as a tensor it would be on the CPU, and could not be stacked with those of a GPU
            self._masked += 1 - counted / full

    @property
    def masked(self) -> float:
        """The tokens that the trained steps have lacked, in full steps. Reading it waits for the device."""
        if self._tokens:
            counts, fulls = zip(*self._tokens, strict=True)
            for count, full in zip(torch.stack(counts).tolist(), fulls, strict=True):
                self._masked += 1 - count / full
            self._tokens.clear()
        return self._masked

    @property
    def share(self) -> float:
        """The share of this window's steps that the replica has trained, from 0 to 1."""
        return self._share_without(self.skipped)

    @property
    def weight(self) -> float:
        """The tokens in the replica's loss, as a share of those of ``steps`` full steps."""
        return self._share_without(self.skipped + self.masked)

    def _share_without(self, steps: float) -> float:
        return max(0, self.steps - steps) / self.steps if steps else 1.0

    def survey(self, differences: torch.Tensor | None = None) -> ParameterSurvey:
        """Pass over the global parameters. ``differences``, float32 (numel,), gets them minus the parameters."""
        signature = ShardSignature()
        views = [None] * len(self._parameters) if differences is None else self.state.views(differences)

        def subtract() -> Iterator[torch.Tensor]:
            for (shard, value), view in zip(self._pairs_on_device(), views, strict=True):
                signature.add([value])
                yield torch.sub(value, shard, out=view)

        return ParameterSurvey(signature, largest_element(subtract()))

    def distance(self) -> torch.Tensor:
        """Return ``ParameterSurvey.distance`` alone."""
        return largest_distance(self._pairs_on_device())

    def write_pseudo_gradient(self, values: torch.Tensor) -> ParameterSurvey:
        """Fill float32 (numel,) with the pseudo-gradient times its weight."""
        survey = self.survey(values)
        if not (weight := self.weight):
            values.zero_()
        elif weight != 1:
            values *= weight
        return survey

    def rewrite(self, values: torch.Tensor, names: Collection[str]) -> None:
        """Do that again for some parameters."""
        for name, parameter, value, view in zip(
            self.names, self._parameters, self.state.globals, self.state.views(values), strict=True
        ):
            if name in names and (weight := self.weight):
                torch.sub(value.to(view.device), local(parameter), out=view).mul_(weight)

    def frozen(self) -> set[str]:
        """Return the names of the parameters that need no gradient at present."""
        return {name for name, parameter in self.state.parameters if not parameter.requires_grad}

    def cancel_frozen_residual(self, values: torch.Tensor) -> None:
        """Subtract FP8's residual from the values of frozen parameters. The sum adds it, and would move them."""
        if (residual := self.state.residual) is not None and (frozen := self.frozen()):
            for name, view, error in zip(self.names, self.state.views(values), self.state.views(residual), strict=True):
                if name in frozen:
                    view.sub_(error.to(view.device))

    def norm(self, buffer: torch.Tensor) -> torch.Tensor:
        """Return the norm of all ranks' pseudo-gradient, without its weight. They must call this together."""
        norms: dict[int, list[torch.Tensor]] = {}
        for view, parameter in zip(self.state.views(buffer), self._parameters, strict=True):
            norms.setdefault(ranks_per_shard(parameter), []).append(torch.linalg.vector_norm(view))
        terms = (torch.stack(each).square().sum() / copies for copies, each in norms.items())
        squares = sum(terms, buffer.new_zeros(()))
        if rank_count() > 1:
            dist.all_reduce(squares)
        return squares.sqrt() / (self.weight or 1.0)

    def divisor(self, weight: torch.Tensor, shares: torch.Tensor, *, is_exact: bool = False) -> torch.Tensor:
        """Return the number that turns a sum into the mean, given the sum of the members' weights, which may be 0.

        Args:
            shares: the sum of the members' ``share``.
            is_exact: whether the sum has no residuals, although the state has one.
        """
        weight = weight.where(weight > 0, 1.0)
        if self.state.residual is None or is_exact:
            return weight
        whole_window = weight / shares.where(shares > 0, 1.0)
        return weight.clamp(min=MIN_WEIGHT_WITH_FEEDBACK * whole_window)

    def step(
        self,
        mean: torch.Tensor,
        momentum: float | None = None,
        alpha: float = 0.0,
        check: OuterStepCheck | None = None,
        *,
        edited: Collection[str] = (),
        frozen: Collection[str] = (),
        kept: Collection[str] = (),
    ) -> None:
        """Update the global parameters from the mean pseudo-gradient, and ``restore``. Raises StateDamaged.

        Args:
            momentum: replaces SGD's.
            edited: the parameters that get the plain mean of the replicas' values.
            frozen: those that also get that mean, and no share ``alpha``, so that no later outer step moves them.
            kept: the parameters that keep their local values.
        """
        state = self.state
        if (outer := state.optimizer) is None:
            self._begin_window()
            return
        if momentum is not None:
            outer.param_groups[0]["momentum"] = momentum
        shards = [local(parameter) for parameter in self._parameters]
        means = state.views(mean)

        def verify() -> None:
            if check is not None:
                check.verify(dict(state.settings(without=())))

        for piece in state.stepping(verify):
            pairs = list(zip(shards[piece], state.globals, strict=True))
            if check is not None:
                check.measure(pairs, state.moments())
            names = self.names[piece]
            state.update(means[piece], {index for index, name in enumerate(names) if name in edited or name in frozen})
            if check is not None:
                check.measure(pairs, state.moments())
            _mix(names, pairs, alpha, kept, frozen)
        self._begin_window()

    def _pairs_on_device(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        return zip(map(local, self._parameters), self.state.globals_on_device(), strict=True)

    def restore(self, alpha: float = 0.0, kept: Collection[str] = ()) -> None:
        """Start a new window: set the parameters that are not ``kept`` to ``(1 - alpha) * global + alpha * local``."""
        _mix(self.names, self._pairs_on_device(), alpha, kept)
        self._begin_window()

    def _begin_window(self) -> None:
        self.load_own_state((0, 0, 0.0))
        self.state.version += 1

    def restart(self, kept: Collection[str] = ()) -> None:
        """``restore`` the global parameters, and count the steps since their outer step as skipped."""
        steps = self.steps
        self.restore(kept=kept)
        self.steps = self.skipped = steps

    def equal_parameters(self) -> list[tuple[torch.Tensor, torch.Tensor]] | None:
        """Return each parameter's shard with its global value if all are equal bit for bit, as after an outer step."""
        if self.steps:
            return None
        pairs = self.float32_parameters()
        return pairs if len(pairs) == len(self._parameters) and all_equal(pairs) else None

    def float32_parameters(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return the shards that are plain float32 tensors, each with its global value."""
        return [(shard, value) for shard, value in self.pairs() if is_plain(shard) and shard.dtype == torch.float32]

    def pairs(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each parameter's shard with its global value."""
        return list(zip(map(local, self._parameters), self.state.globals, strict=True))

    def require_finite(self) -> None:
        """Raise FloatingPointError for the first parameter that would contribute a NaN or an infinity."""
        if has_finite_norm(self._parameters):
            return
        finite = torch.stack([local(parameter).isfinite().all() for parameter in self._parameters]).tolist()
        if not all(finite):
            raise FloatingPointError(f"{self.names[finite.index(False)]} is not finite after this window")

    def state_dict(self) -> dict[str, Any]:
        """Return the part of the fragment that all replicas share, without copying it."""
        return self.state.state_dict() | {"steps": self.steps}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Load that part. The parameters stay."""
        self.state.load_state_dict(saved)
        self.steps = saved["steps"]

    def heal(self, saved: dict[str, Any]) -> None:
        """Start from a peer's global parameters. Its inner steps are for that peer to contribute."""
        self.load_state_dict(saved)
        self.restart()

    def own_state(self) -> tuple[int, int, float]:
        """Return the numbers from which this replica's weight follows."""
        return self.steps, self.skipped, self.masked

    def load_own_state(self, state: tuple[int, int, float]) -> None:
        self.steps, self.skipped, self._masked = state
        self._tokens.clear()


def _mix(
    names: Iterable[str],
    pairs: Iterable[tuple[torch.Tensor, torch.Tensor]],
    alpha: float,
    kept: Collection[str],
    frozen: Collection[str] = (),
) -> None:
    for name, (shard, globals_) in zip(names, pairs, strict=True):
        if name not in kept:
            shard.copy_(globals_.lerp(shard.float(), alpha) if alpha and name not in frozen else globals_)


def split(parameters: list[tuple[str, torch.Tensor]], num_fragments: int) -> list[list[tuple[str, torch.Tensor]]]:
    """Cut the parameters into ``num_fragments`` runs of about equal size, in model order.

    Every parameter is in exactly one fragment by construction. The cut depends on full shapes only, so it is the same
    in every replica. A fragment can be empty where a rank holds fewer parameters than there are fragments.
    """
    total = sum(parameter.numel() for _, parameter in parameters)
    fragments: list[list[tuple[str, torch.Tensor]]] = [[] for _ in range(num_fragments)]
    offset = 0
    for name, parameter in parameters:
        middle = offset + parameter.numel() / 2
        fragments[min(num_fragments - 1, int(middle * num_fragments / total))].append((name, parameter))
        offset += parameter.numel()
    return fragments


def shard_sizes(config: FaultTolerance, parameters: list[tuple[str, torch.Tensor]]) -> list[list[int]]:
    """Return the elements of each shard that outer steps will synchronise, for each fragment."""
    return [
        [local(each).numel() for _, each in fragment if each.requires_grad or config.sync_frozen_parameters]
        for fragment in split(parameters, config.num_fragments)
    ]
