"""The outer state of one fragment: global parameters, the outer optimizer's state and FP8's residual.

It is on the parameters' device or in host memory (``outer_state_placement.py``). All arithmetic runs on the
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
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from monarch_titan.diloco.error_feedback import ErrorFeedback
from monarch_titan.diloco.float_buffers import MEAN_ROUNDING
from monarch_titan.diloco.outer_optimizer import moment_count
from monarch_titan.quorum.all_reduce import has_error_feedback
from monarch_titan.quorum.replica_comparison import StateChanged
from monarch_titan.rank.host_tensors import HostTensors
from monarch_titan.rank.tensors import (
    PIECE,
    ShardSignature,
    local,
    on_device,
    queue_on_side_stream,
    quick_checksum,
    quick_checksums,
    shard_like,
)
from monarch_titan.snapshots.serialization import VERSION

if TYPE_CHECKING:
    from monarch_titan.options.sections import FaultTolerance, Float8Comm

FLOAT32_BYTES = torch.float32.itemsize

MOMENTUM = "momentum_buffer"
"""Key of the momentum in SGD's state."""

RESIDUAL = "residual"
"""The keys of FP8's error feedback in a checkpoint's outer state start with this."""


class OuterStateSizes(NamedTuple):
    """The bytes of each tensor of a rank's outer state, once it has taken an outer step."""

    globals: list[int]
    moments: list[int]
    residuals: list[int]

    @property
    def tensors(self) -> list[int]:
        return [*self.globals, *self.moments, *self.residuals]


def sizes_of(config: FaultTolerance, float8: Float8Comm | None, fragments: Sequence[Sequence[int]]) -> OuterStateSizes:
    """Return the sizes of a rank's outer state, given the elements of each shard in each of its fragments."""
    if not config.enable or config.semi_sync_method == "none":
        return OuterStateSizes([], [], [])
    globals_ = [FLOAT32_BYTES * numel for fragment in fragments for numel in fragment]
    with_feedback = [numel for numel in map(sum, fragments) if float8 is not None and has_error_feedback(float8, numel)]
    return OuterStateSizes(
        globals_, globals_ * moment_count(config), [FLOAT32_BYTES * numel for numel in with_feedback]
    )


class StateChecksums(NamedTuple):
    """The quick checksums of the state that all replicas share."""

    globals: int
    moments: int


class OnHost(NamedTuple):
    """The memory of an outer state on the host. Its two parts change at different moments."""

    state: HostTensors
    """The global parameters, then the momentum."""
    residual: HostTensors


class OuterState:
    """The place, the checksums and the saved forms of an outer state.

    Args:
        parameters: (name, parameter) pairs, whose values are the first global ones.
        outer: builds the optimizer for a list of tensors.
        device: the parameters' device, which an empty fragment also needs.
        has_residual: whether FP8 has error feedback.
        host: keeps the state in host memory, which only SGD's can be. Until its first step, that is plain memory.
        awaits_state: whether the replica heals before it trains. Until then, the host has zeros that take no memory.
    """

    def __init__(
        self,
        parameters: list[tuple[str, torch.Tensor]],
        outer: Callable[[list[torch.Tensor]], torch.optim.Optimizer],
        device: torch.device,
        *,
        has_residual: bool = False,
        host: OnHost | None = None,
        awaits_state: bool = False,
    ) -> None:
        self.parameters = parameters
        self._device = device
        self._host = host
        shards = [local(parameter) for _, parameter in parameters]
        self._is_blank = host is not None and awaits_state
        if self._is_blank:
            self.globals = [torch.zeros((), dtype=torch.float32, device="cpu").expand(each.shape) for each in shards]
        else:
            self.globals = [each.to("cpu" if host else device, torch.float32, copy=True) for each in shards]
        self.optimizer = outer(self.globals) if self.globals else None
        self.numel = sum(shard.numel() for shard in shards)
        self.feedback = ErrorFeedback(self.numel, device, host.residual if host else None) if has_residual else None
        # Some optimizers, such as Adagrad, have their state before their first step.
        self.committed = StateChecksums(quick_checksum(each.float() for each in shards), quick_checksum(self.moments()))
        """The checksums right after the last outer step, or at the start of this run."""
        self.version = 0
        """Changes whenever the global parameters, the outer optimizer's state or the residual may have changed."""

    @property
    def residual(self) -> torch.Tensor | None:
        """The quantization error of our pseudo-gradients, float32 (numel,). None without error feedback."""
        return None if self.feedback is None else self.feedback.values

    def globals_on_device(self) -> Iterator[torch.Tensor]:
        """Yield the global parameters for reading, one at a time."""
        return on_device(self.globals, self._device)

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

    def settings(self, without: Collection[str]) -> list[tuple[str, float]]:
        """Return the numbers among the outer optimizer's options, such as its learning rate."""
        options = {} if (outer := self.optimizer) is None else outer.param_groups[0]
        return sorted(
            (key, value) for key, value in options.items() if isinstance(value, int | float) and key not in without
        )

    def views(self, buffer: torch.Tensor) -> list[torch.Tensor]:
        """Return the part of (numel,) that belongs to each parameter, in the shape of its shard."""
        chunks = buffer.split([tensor.numel() for tensor in self.globals])
        return [chunk.view(tensor.shape) for chunk, tensor in zip(chunks, self.globals, strict=True)]

    # Changing it -----------------------------------------------------------------------------------------------------

    def stepping(self, verify: Callable[[], None]) -> Iterator[slice]:
        """Yield ranges of the parameters, for each of which the caller calls ``update``. Raises StateChanged.

        Meanwhile, ``globals`` and the optimizer have only those, on the device.

        Args:
            verify: raises if the result is wrong. Otherwise its checksums become the committed ones.
        """
        old_moments = ShardSignature()
        new_globals = ShardSignature()
        new_moments = ShardSignature()
        for piece in self._pieces_on_device():
            if self.is_on_host:
                old_moments.add(self.moments())
            yield piece
            new_globals.add(self.globals)
            new_moments.add(self.moments())
        old, *new = quick_checksums(old_moments, new_globals, new_moments)  # this also waits for the host's bytes
        if self.is_on_host and old != self.committed.moments:
            raise StateChanged
        verify()
        self.committed = StateChecksums(*new)

    def update(self, gradients: Sequence[torch.Tensor], edited: Collection[int] = ()) -> None:
        """Take the outer optimizer's step. The tensors with the ``edited`` indices get the plain mean instead."""
        assert self.optimizer is not None
        for index, (gradient, globals_) in enumerate(zip(gradients, self.globals, strict=True)):
            if index in edited:
                globals_.sub_(gradient)
                globals_.masked_fill_(globals_.abs() <= MEAN_ROUNDING * gradient.abs(), 0.0)  # a pruned weight
                self.optimizer.state.pop(globals_, None)
            else:
                globals_.grad = gradient
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)

    def start_from_parameters(self) -> None:
        """Make the parameters the global ones."""
        self._make_changeable()
        for (_, parameter), globals_ in zip(self.parameters, self.globals, strict=True):
            globals_.copy_(local(parameter))
        self.note_checksums()
        self.version += 1

    # Its place -------------------------------------------------------------------------------------------------------

    @property
    def is_on_host(self) -> bool:
        return self._host is not None

    def plain_host_bytes(self) -> int:
        """Return the bytes of the global parameters and the momentum that are on the host, but not in its store."""
        if self._host is None or self._host.state.may_be_shared:
            return 0
        return sum(each.nbytes for each in (*self.globals, *self.moments()))

    def _pieces_on_device(self) -> Iterator[slice]:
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
        globals_: Iterable[torch.Tensor],
        momentum: Sequence[torch.Tensor | None],
        convert: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor,
    ) -> None:
        """Give SGD other tensors."""
        self.globals = [convert(each) for each in globals_]
        self._is_blank = False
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

    def _make_changeable(self) -> None:
        """Prepare for a change of the state in place, which must not reach a snapshot that has the same memory."""
        if self._host is not None and (self._is_blank or any(each.may_be_shared for each in self._host)):
            self._leave_snapshots(lambda tensor: tensor.clone(), stays_on_host=True)

    def _leave_snapshots(self, convert: Callable[[torch.Tensor], torch.Tensor], *, stays_on_host: bool) -> None:
        assert self._host is not None
        self._bind(self.globals, self.momentum(), convert)
        self._host.state.release()
        if self.feedback is not None:
            self.feedback.leave_snapshots(convert, stays_on_host=stays_on_host)

    # Its checksums ---------------------------------------------------------------------------------------------------

    def checksums(self, of_globals: ShardSignature) -> StateChecksums:
        """Return the present checksums. That of a momentum in host memory is the committed one, until ``stepping``."""
        moments = ShardSignature(() if self.is_on_host else self.moments())
        globals_, of_moments = quick_checksums(of_globals, moments)
        return StateChecksums(globals_, self.committed.moments if self.is_on_host else of_moments)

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

    def _all_checksums(self) -> tuple[StateChecksums, int]:
        """Return the present checksums and that of the residual, with one wait for the device."""
        shared = (ShardSignature(on_device(each, self._device)) for each in (self.globals, self.moments()))
        residual = ShardSignature() if self.feedback is None else self.feedback.signature()
        *checksums, residual_checksum = quick_checksums(*shared, residual)
        return StateChecksums(*checksums), residual_checksum

    def repair_residual(self) -> None:
        if self.feedback is not None and self.feedback.repair():
            self.version += 1

    # In snapshots ----------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the global parameters and the outer optimizer's state, without copying them."""
        tensors = {"globals": list(self.globals), "known": self._optimizer_states()}
        return tensors | {"checksums": self.committed, VERSION: self.version}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the global parameters and the outer optimizer's state, which arrive on the CPU."""
        if self._host is None:
            self._load_to_device(state["globals"], state["known"])
        else:
            count = len(self.globals)
            momentum = [moments.get(MOMENTUM) for moments in state["known"]]
            kept = self._host.state.keep([*state["globals"], *(each for each in momentum if each is not None)])
            kept_momentum = iter(kept[count:])
            self._bind(kept[:count], [None if each is None else next(kept_momentum) for each in momentum])
        if self.feedback is not None:
            self.feedback.clear()  # it belonged to the replaced state
        self.committed = state["checksums"]
        self.version += 1

    def _load_to_device(self, values: Sequence[torch.Tensor], known: Sequence[dict[str, Any]]) -> None:
        for globals_, saved, moments in zip(self.globals, values, known, strict=True):
            assert self.optimizer is not None
            globals_.copy_(saved)
            self.optimizer.state[globals_] = {  # step counts stay on the CPU
                name: torch.empty_like(globals_).copy_(value) if _is_like(value, globals_) else copy.deepcopy(value)
                for name, value in moments.items()
            }

    def residual_state(self) -> dict[str, Any]:
        """Return the residual, without copying it."""
        checksum = None if self.feedback is None else self.feedback.checksum
        return {"values": self.residual, "checksum": checksum, VERSION: self.version}

    def load_residual(self, state: dict[str, Any]) -> None:
        if self.feedback is not None:
            self.feedback.load(state["values"], state["checksum"])

    # In checkpoints --------------------------------------------------------------------------------------------------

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
            for (name, parameter), shard in zip(self.parameters, values, strict=True)
            if isinstance(shard, torch.Tensor)
        }

    def expect_state(self, saved: Collection[str]) -> None:
        """Allocate the optimizer state that a checkpoint holds. ``saved`` lists its keys, as in ``tensors``.

        Missing state, for example after a change of the outer optimizer, starts from scratch.
        """
        self._make_changeable()
        if (outer := self.optimizer) is None:
            return
        if isinstance(outer, torch.optim.SGD):
            for globals_ in self.globals if outer.defaults["momentum"] else ():
                outer.state[globals_] = {MOMENTUM: torch.zeros_like(globals_)}
        else:
            before = [globals_.clone() for globals_ in self.globals]
            self.update([torch.zeros_like(globals_) for globals_ in self.globals])
            for globals_, value in zip(self.globals, before, strict=True):
                globals_.copy_(value)
        for (name, _), globals_, moments in zip(self.parameters, self.globals, self._optimizer_states(), strict=True):
            if not any(f"{_key_prefix(kind)}.{name}" in saved for kind in moments):
                outer.state.pop(globals_, None)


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
