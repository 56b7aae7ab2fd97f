"""A fragment of the parameters with its outer state: global parameters, momentum and FP8's residual.

That state is on the parameters' device or in host memory (``placement.py``). All arithmetic runs on the
device, so the place changes no bit. From host memory, an outer step passes over the state twice:

    before the sum    global parameters in: their checksum, their distance, and the pseudo-gradient      4 bytes
    after the vote    these and the momentum in, a piece at a time: its checksum, the step, its check,
                      the new parameters and checksums, and both out again                              16 bytes

So a momentum that has changed in host memory is found after the vote. The pseudo-gradient does not depend on it.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from monarch_titan.snapshots.snapshot import VERSION, is_plain
from monarch_titan.training.state.host_tensors import HostTensors
from monarch_titan.training.sync.comparison import HAS_CHANGED, StateDamaged
from monarch_titan.training.sync.outer.outer_check import OuterStepCheck
from monarch_titan.training.sync.outer.residual import Residual
from monarch_titan.training.tensors import (
    PIECE,
    Signature,
    all_equal,
    has_finite_norm,
    largest_distance,
    largest_element,
    local,
    on_device,
    queue_on_side_stream,
    quick_checksum,
    quick_checksums,
    rank_count,
    ranks_per_shard,
    shard_like,
)

MOMENTUM = "momentum_buffer"
"""Key of the momentum in SGD's state."""

RESIDUAL = "residual"
"""The keys of FP8's error feedback in a checkpoint's outer state start with this."""

MIN_WEIGHT_WITH_FEEDBACK = 0.25
"""Smallest divisor of a sum that includes residuals, in whole windows.

The residuals are not weighted, so a smaller divisor would amplify them.
"""


class Checksums(NamedTuple):
    """The quick checksums of the state that all replicas share."""

    globals: int
    moments: int


class Survey(NamedTuple):
    """The result of a pass over the global parameters, on the device."""

    signature: Signature
    distance: torch.Tensor
    """The largest distance of a weight from its global value."""


class OnHost(NamedTuple):
    """The memory of an outer state on the host. Its two parts change at different moments."""

    state: HostTensors
    """The global parameters, then the momentum."""
    residual: HostTensors


class Fragment:
    """Parameters that are synchronised together, their global values and their outer optimizer.

    Args:
        parameters: (name, parameter) pairs, DTensor or not, any shape and float dtype; only local shards are used.
        outer: builds the optimizer for a list of tensors.
        device: the parameters' device, which an empty fragment also needs for the all-reduce.
        has_residual: whether FP8 has error feedback.
        host: keeps the state in host memory, which only SGD's can be. Until its first step, that is plain memory.
    """

    def __init__(
        self,
        parameters: list[tuple[str, torch.Tensor]],
        outer: Callable[[list[torch.Tensor]], torch.optim.Optimizer],
        device: torch.device,
        *,
        has_residual: bool = False,
        host: OnHost | None = None,
    ) -> None:
        self._names = [name for name, _ in parameters]
        self._parameters = [parameter for _, parameter in parameters]
        self._device = device
        self._host = host
        place = "cpu" if host else device
        self.globals = [local(parameter).to(place, torch.float32, copy=True) for parameter in self._parameters]
        self.optimizer = outer(self.globals) if self.globals else None
        self.numel = sum(shard.numel() for shard in self.globals)
        self.steps = 0
        """Inner steps since this fragment's last outer step."""
        self.skipped = 0
        """Those of ``steps`` that this replica has not trained."""
        self._masked = 0.0
        self._tokens: list[tuple[torch.Tensor, int]] = []
        """Arguments of ``count_tokens`` that are not in ``_masked`` yet."""
        self.feedback = Residual(self.numel, device, host.residual if host else None) if has_residual else None
        # Some optimizers, such as Adagrad, have their state before their first step.
        self.committed = Checksums(
            quick_checksum(local(each).float() for each in self._parameters), quick_checksum(self.moments())
        )
        """The checksums right after the last outer step, or at the start of this run."""
        self.version = 0
        """Changes whenever the global parameters, the outer optimizer's state or the residual may have changed."""

    @property
    def residual(self) -> torch.Tensor | None:
        """The quantization error of our pseudo-gradients, float32 (numel,). None without error feedback."""
        return None if self.feedback is None else self.feedback.values

    def count_tokens(self, counted: torch.Tensor | int, full: int) -> None:
        """Note that a trained step had ``counted`` tokens in its loss, where a full step has ``full``."""
        self._tokens.append((torch.as_tensor(counted), full))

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

    def survey(self, differences: torch.Tensor | None = None) -> Survey:
        """Pass over the global parameters. ``differences``, float32 (numel,), gets them minus the parameters."""
        signature = Signature()
        views = [None] * len(self.globals) if differences is None else self.views(differences)

        def subtract() -> Iterator[torch.Tensor]:
            for (shard, value), view in zip(self._pairs_on_device(), views, strict=True):
                signature.add([value])
                yield torch.sub(value, shard, out=view)

        return Survey(signature, largest_element(subtract()))

    def distance(self) -> torch.Tensor:
        """Return ``Survey.distance`` alone."""
        return largest_distance(self._pairs_on_device())

    def write_pseudo_gradient(self, values: torch.Tensor) -> Survey:
        """Fill float32 (numel,) with the pseudo-gradient times its weight."""
        survey = self.survey(values)
        if not (weight := self.weight):
            values.zero_()
        elif weight != 1:
            values *= weight
        return survey

    def norm(self, buffer: torch.Tensor) -> torch.Tensor:
        """Return the norm of all ranks' pseudo-gradient, without its weight. They must call this together."""
        norms: dict[int, list[torch.Tensor]] = {}
        for view, parameter in zip(self.views(buffer), self._parameters, strict=True):
            norms.setdefault(ranks_per_shard(parameter), []).append(torch.linalg.vector_norm(view))
        terms = (torch.stack(each).square().sum() / copies for copies, each in norms.items())
        squares = sum(terms, buffer.new_zeros(()))
        if rank_count() > 1:
            dist.all_reduce(squares)
        return squares.sqrt() / (self.weight or 1.0)

    def divisor(self, weight: torch.Tensor, shares: torch.Tensor | None = None) -> torch.Tensor:
        """Return the number that turns a sum into the mean, given the sum of the members' weights, which may be 0.

        Args:
            shares: the sum of the members' ``share``, if it may differ from that of their weights.
        """
        weight = weight.where(weight > 0, 1.0)
        if self.residual is None:
            return weight
        whole_window = 1.0 if shares is None else weight / shares.where(shares > 0, 1.0)
        return weight.clamp(min=MIN_WEIGHT_WITH_FEEDBACK * whole_window)

    def step(
        self,
        mean: torch.Tensor,
        momentum: float | None = None,
        alpha: float = 0.0,
        check: OuterStepCheck | None = None,
    ) -> None:
        """Update the global parameters from the mean pseudo-gradient, and ``restore``. Raises StateDamaged.

        Args:
            momentum: replaces SGD's.
        """
        if (outer := self.optimizer) is None:
            self._begin_window()
            return
        if momentum is not None:
            outer.param_groups[0]["momentum"] = momentum
        shards = [local(parameter) for parameter in self._parameters]
        means = self.views(mean)
        old_moments = Signature()
        new_globals = Signature()
        new_moments = Signature()
        for piece in self._pieces_to_change():
            pairs = list(zip(shards[piece], self.globals, strict=True))
            if self.is_on_host:
                old_moments.add(self.moments())
            if check is not None:
                check.measure(pairs, self.moments())
            self._update(means[piece])
            if check is not None:
                check.measure(pairs, self.moments())
            new_globals.add(self.globals)
            new_moments.add(self.moments())
            _mix(pairs, alpha)
        old, *new = quick_checksums(old_moments, new_globals, new_moments)  # this also waits for the host's bytes
        if self.is_on_host and old != self.committed.moments:
            raise StateDamaged(HAS_CHANGED)
        if check is not None:
            check.verify(dict(self.settings(without=())))
        self.committed = Checksums(*new)
        self._begin_window()

    def _update(self, gradients: Sequence[torch.Tensor]) -> None:
        assert self.optimizer is not None
        for gradient, globals_ in zip(gradients, self.globals, strict=True):
            globals_.grad = gradient
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)

    # The place of the state ------------------------------------------------------------------------------------------

    @property
    def is_on_host(self) -> bool:
        return self._host is not None

    def _pieces_to_change(self) -> Iterator[slice]:
        """Yield ranges of the parameters. Meanwhile, ``globals`` and the optimizer have only those, on the device."""
        if self._host is None:
            yield slice(None)
            return
        assert self.optimizer is not None
        old_globals = self.globals
        old_momentum = self.momentum()
        count = len(old_globals)
        with self._host.state.rewriting(old_globals * (2 if self.optimizer.defaults["momentum"] else 1)) as memory:
            new_momentum: list[torch.Tensor | None] = [None] * count
            going_out: Callable[[], object] = tuple
            for piece in _pieces([each.numel() for each in old_globals]):
                self._bind(old_globals[piece], old_momentum[piece], self._copy_on_device)
                yield piece
                moves = list(zip(memory[piece], self.globals, strict=True))
                for index, moment in enumerate(self.momentum(), piece.start):
                    if moment is not None:
                        new_momentum[index] = memory[count + index]
                        moves.append((memory[count + index], moment))
                going_out()  # the piece before keeps its memory on the device until here
                going_out = queue_on_side_stream(functools.partial(_queue_copies, moves))  # while the next comes in
            going_out()
        self._bind(memory[:count], new_momentum)

    def _bind(
        self,
        globals_: Sequence[torch.Tensor],
        momentum: Sequence[torch.Tensor | None],
        convert: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor,
    ) -> None:
        """Give SGD other tensors."""
        self.globals = [convert(each) for each in globals_]
        if (outer := self.optimizer) is None:
            return
        outer.param_groups[0]["params"] = list(self.globals)
        outer.state.clear()
        for value, moment in zip(self.globals, momentum, strict=True):
            if moment is not None:
                outer.state[value] = {MOMENTUM: convert(moment)}

    def _copy_on_device(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to(self._device, non_blocking=True, copy=True)

    def move_to_device(self) -> None:
        """Keep the state on the device from now on."""
        self._leave_snapshots(self._copy_on_device, stays_on_host=False)
        self._host = None

    def _make_changeable(self, new: Callable[[torch.Tensor], torch.Tensor] = torch.clone) -> None:
        """Prepare for a change of the state in place, which must not reach a snapshot that has the same memory."""
        if self._host is not None and any(each.may_be_shared for each in self._host):
            self._leave_snapshots(new, stays_on_host=True)

    def _leave_snapshots(self, convert: Callable[[torch.Tensor], torch.Tensor], *, stays_on_host: bool) -> None:
        assert self._host is not None
        self._bind(self.globals, self.momentum(), convert)
        self._host.state.release()
        if self.feedback is not None:
            self.feedback.leave_snapshots(convert, stays_on_host=stays_on_host)

    def _pairs_on_device(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        return zip(map(local, self._parameters), on_device(self.globals, self._device), strict=True)

    # Checksums -------------------------------------------------------------------------------------------------------

    def checksums(self, survey: Survey) -> Checksums:
        """Return the present checksums. That of a momentum in host memory is the committed one, until ``step``."""
        moments = Signature(() if self.is_on_host else self.moments())
        of_globals, of_moments = quick_checksums(survey.signature, moments)
        return Checksums(of_globals, self.committed.moments if self.is_on_host else of_moments)

    def note_checksums(self) -> None:
        """Record the state that must stay unchanged until the next outer step."""
        self.committed, residual_checksum = self._all_checksums()
        if self.feedback is not None:
            self.feedback.checksum = residual_checksum

    def check_memory(self) -> bool:
        """Repair the residual, and return whether the global parameters and ``moments`` still match their checksums."""
        checksums, residual_checksum = self._all_checksums()
        if self.feedback is not None and residual_checksum != self.feedback.checksum:
            self.repair_residual()
        return checksums == self.committed

    def _all_checksums(self) -> tuple[Checksums, int]:
        """Return the present checksums and that of the residual, with one wait for the device."""
        shared = (Signature(on_device(each, self._device)) for each in (self.globals, self.moments()))
        residual = Signature() if self.feedback is None else self.feedback.signature()
        *checksums, residual_checksum = quick_checksums(*shared, residual)
        return Checksums(*checksums), residual_checksum

    def repair_residual(self) -> None:
        if self.feedback is not None and self.feedback.repair():
            self.version += 1

    # Windows, and saved states ---------------------------------------------------------------------------------------

    def settings(self, without: Collection[str]) -> list[tuple[str, float]]:
        """Return the numbers among the outer optimizer's options, such as its learning rate."""
        options = {} if (outer := self.optimizer) is None else outer.param_groups[0]
        return sorted(
            (key, value) for key, value in options.items() if isinstance(value, int | float) and key not in without
        )

    def restore(self, alpha: float = 0.0) -> None:
        """Start a new window: set the parameters to ``(1 - alpha) * global + alpha * local``."""
        _mix(self._pairs_on_device(), alpha)
        self._begin_window()

    def _begin_window(self) -> None:
        self.load_own_state((0, 0, 0.0))
        self.version += 1

    def start_from_parameters(self) -> None:
        """Make the parameters the global ones."""
        self._make_changeable()
        for parameter, globals_ in zip(self._parameters, self.globals, strict=True):
            globals_.copy_(local(parameter))
        self.note_checksums()
        self.version += 1

    def restart(self) -> None:
        """Set the parameters to the global ones, and count the steps since their outer step as skipped."""
        steps = self.steps
        self.restore()
        self.steps = self.skipped = steps

    def equal_parameters(self) -> list[tuple[torch.Tensor, torch.Tensor]] | None:
        """Return each parameter's shard with its global value if all are equal bit for bit, as after an outer step."""
        if self.steps:
            return None
        pairs = self.float32_parameters()
        return pairs if len(pairs) == len(self.globals) and all_equal(pairs) else None

    def float32_parameters(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return the shards that are plain float32 tensors, each with its global value."""
        return [(shard, value) for shard, value in self.pairs() if is_plain(shard) and shard.dtype == torch.float32]

    def pairs(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each parameter's shard with its global value."""
        return list(zip(map(local, self._parameters), self.globals, strict=True))

    def require_finite(self) -> None:
        """Raise FloatingPointError for the first parameter that would contribute a NaN or an infinity."""
        if has_finite_norm(self._parameters):
            return
        finite = torch.stack([local(parameter).isfinite().all() for parameter in self._parameters]).tolist()
        if not all(finite):
            raise FloatingPointError(f"{self._names[finite.index(False)]} is not finite after this window")

    def state_dict(self) -> dict[str, Any]:
        """Return the global parameters and the outer optimizer's state, without copying them."""
        tensors = {"globals": list(self.globals), "known": self._optimizer_states()}
        return tensors | {"steps": self.steps, "checksums": self.committed, VERSION: self.version}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the global parameters and the outer optimizer's state. The parameters stay."""
        self._make_changeable(torch.empty_like)
        for globals_, saved, moments in zip(self.globals, state["globals"], state["known"], strict=True):
            globals_.copy_(saved)
            if self.optimizer is not None:
                # The state arrives on the CPU. Step counts stay there; per-element state goes where the rest is.
                self.optimizer.state[globals_] = {
                    name: torch.empty_like(globals_).copy_(value) if _is_like(value, globals_) else copy.deepcopy(value)
                    for name, value in moments.items()
                }
        if self.feedback is not None:
            self.feedback.clear()  # it belonged to the replaced state
        self.committed = state["checksums"]
        self.steps = state["steps"]
        self.version += 1

    def heal(self, state: dict[str, Any]) -> None:
        """Start from a peer's global parameters. Its inner steps are for that peer to contribute."""
        self.load_state_dict(state)
        self.restart()

    def own_state(self) -> tuple[int, int, float]:
        """Return the numbers from which this replica's weight follows."""
        return self.steps, self.skipped, self.masked

    def load_own_state(self, state: tuple[int, int, float]) -> None:
        self.steps, self.skipped, self._masked = state
        self._tokens.clear()

    def residual_state(self) -> dict[str, Any]:
        """Return the residual, without copying it."""
        checksum = None if self.feedback is None else self.feedback.checksum
        return {"values": self.residual, "checksum": checksum, VERSION: self.version}

    def load_residual(self, state: dict[str, Any]) -> None:
        self._make_changeable()
        if self.feedback is not None:
            self.feedback.values.copy_(state["values"])
            self.feedback.checksum = state["checksum"]

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the global parameters, optimizer state and residual by name, sharded like the parameters.

        Checkpoints are loaded into these tensors in place.
        """
        residual = [None] * len(self.globals) if self.residual is None else self.views(self.residual)
        shards: dict[str, Sequence[Any]] = {"globals": self.globals, RESIDUAL: residual}
        moments = self._optimizer_states()
        for kind in sorted({kind for state in moments for kind in state}):
            shards[_key_prefix(kind)] = [state.get(kind) for state in moments]
        return {
            f"{kind}.{name}": shard_like(parameter, shard) if _is_like(shard, local(parameter)) else shard
            for kind, values in shards.items()
            for name, parameter, shard in zip(self._names, self._parameters, values, strict=True)
            if isinstance(shard, torch.Tensor)
        }

    def expect_state(self, saved: Collection[str]) -> None:
        """Allocate the optimizer state that a checkpoint holds. ``saved`` lists its keys, as in ``tensors``.

        Missing state, for example after a change of the outer optimizer, starts from scratch.
        """
        self._make_changeable()
        if isinstance(self.optimizer, torch.optim.SGD):
            for globals_ in self.globals if self.optimizer.defaults["momentum"] else ():
                self.optimizer.state[globals_] = {MOMENTUM: torch.zeros_like(globals_)}
        elif self.optimizer is not None:
            before = [globals_.clone() for globals_ in self.globals]
            self._update([torch.zeros_like(globals_) for globals_ in self.globals])
            for globals_, value in zip(self.globals, before, strict=True):
                globals_.copy_(value)
        for name, globals_, moments in zip(self._names, self.globals, self._optimizer_states(), strict=False):
            if self.optimizer is not None and not any(f"{_key_prefix(kind)}.{name}" in saved for kind in moments):
                self.optimizer.state.pop(globals_, None)

    def _optimizer_states(self) -> list[dict[str, Any]]:
        """Return the outer optimizer's state for each parameter, which is empty before the first step."""
        if self.optimizer is None:
            return []
        states = [self.optimizer.state.get(tensor, {}) for tensor in self.globals]
        return [{name: value for name, value in state.items() if value is not None} for state in states]

    def optimizer_tensors(self) -> list[torch.Tensor]:
        """Return the outer optimizer's state tensors in a fixed order."""
        values = (value for state in self._optimizer_states() for _, value in sorted(state.items()))
        return [value for value in values if isinstance(value, torch.Tensor)]

    def moments(self) -> list[torch.Tensor]:
        """Return the outer optimizer's state tensors, without scalars such as step counts."""
        return [tensor for tensor in self.optimizer_tensors() if tensor.dim()]

    def momentum(self) -> list[torch.Tensor | None]:
        """Return SGD's momentum for each parameter, or None before its first step."""
        return [state.get(MOMENTUM) for state in self._optimizer_states()]

    def views(self, buffer: torch.Tensor) -> list[torch.Tensor]:
        """Return the part of (numel,) that belongs to each parameter, in the shape of its shard."""
        chunks = buffer.split([tensor.numel() for tensor in self.globals])
        return [chunk.view(tensor.shape) for chunk, tensor in zip(chunks, self.globals, strict=True)]


def _mix(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]], alpha: float) -> None:
    for shard, globals_ in pairs:
        shard.copy_(globals_.lerp(shard.float(), alpha) if alpha else globals_)


def _queue_copies(moves: list[tuple[torch.Tensor, torch.Tensor]]) -> list[torch.Tensor]:
    """Queue a copy to the first tensor of each pair. Returns the sources, which must live until the copies are done."""
    for target, source in moves:
        target.copy_(source, non_blocking=True)
    return [source for _, source in moves]


def _pieces(sizes: Sequence[int]) -> Iterator[slice]:
    """Yield consecutive ranges of tensors with at most ``PIECE`` elements together, or else with one tensor."""
    start = 0
    total = 0
    for index, size in enumerate(sizes):
        if total and total + size > PIECE:
            yield slice(start, index)
            start = index
            total = 0
        total += size
    yield slice(start, len(sizes))


def _key_prefix(kind: str) -> str:
    """Return the checkpoint key prefix for one kind of optimizer state."""
    return "momentum" if kind == MOMENTUM else f"outer_{kind}"


def _is_like(value: Any, tensor: torch.Tensor) -> bool:
    """Return whether ``value`` has one element per element of ``tensor``, unlike a step count."""
    return isinstance(value, torch.Tensor) and value.dim() > 0 and value.shape == tensor.shape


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
