"""The state that outer steps synchronise: parameter fragments and float buffers. See ``training.sync.diloco``."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from monarch_titan.snapshots.snapshot import VERSION, is_plain
from monarch_titan.training.tensors import (
    all_equal,
    digest,
    has_finite_norm,
    host_copy,
    local,
    persistent_buffers,
    quick_checksum,
    quick_checksums,
    rank_count,
    ranks_per_shard,
    shard_like,
)

logger = logging.getLogger(__name__)

MOMENTUM = "momentum_buffer"
"""Key of the momentum in SGD's state."""

RESIDUAL = "residual"
"""The keys of FP8's error feedback in a checkpoint's outer state start with this."""

MIN_WEIGHT_WITH_FEEDBACK = 0.25
"""Smallest divisor of a sum that includes residuals, in whole windows.

The residuals are not weighted, so a smaller divisor would amplify them.
"""


class Fragment:
    """Parameters that are synchronised together, their global values and their outer optimizer.

    Args:
        parameters: (name, parameter) pairs, DTensor or not, any shape and float dtype; only local shards are used.
        outer: builds the optimizer for a list of tensors.
        device: the parameters' device, which an empty fragment also needs for the all-reduce.
    """

    def __init__(
        self,
        parameters: list[tuple[str, torch.Tensor]],
        outer: Callable[[list[torch.Tensor]], torch.optim.Optimizer],
        device: torch.device,
    ) -> None:
        self._names = [name for name, _ in parameters]
        self._parameters = [parameter for _, parameter in parameters]
        self._device = device
        self.globals = [local(parameter).to(torch.float32, copy=True) for parameter in self._parameters]
        self.optimizer = outer(self.globals) if self.globals else None
        self.numel = sum(shard.numel() for shard in self.globals)
        self.steps = 0
        """Inner steps since this fragment's last outer step."""
        self.skipped = 0
        """Those of ``steps`` that this replica has not trained."""
        self._masked = 0.0
        self._tokens: list[tuple[torch.Tensor, int]] = []
        """Arguments of ``count_tokens`` that are not in ``_masked`` yet."""
        self.residual: torch.Tensor | None = None
        """Accumulated quantization error of our pseudo-gradients, float32 (numel,). None without error feedback."""
        self._residual_checksum: int | None = None
        self.committed_checksum = self.checksum()
        """The result of ``checksum`` right after the last outer step, or at the start of this run."""
        self.version = 0
        """Changes whenever the global parameters, the outer optimizer's state or the residual may have changed."""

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

    def write_pseudo_gradient(self, values: torch.Tensor) -> None:
        """Fill float32 (numel,) with the pseudo-gradient times its weight."""
        if not (weight := self.weight):
            values.zero_()
            return
        for view, globals_, parameter in zip(self._views(values), self.globals, self._parameters, strict=True):
            torch.sub(globals_, local(parameter), out=view)
        if weight != 1:
            values *= weight

    def norm(self, buffer: torch.Tensor) -> torch.Tensor:
        """Return the norm of all ranks' pseudo-gradient, without its weight. They must call this together."""
        norms: dict[int, list[torch.Tensor]] = {}
        for view, parameter in zip(self._views(buffer), self._parameters, strict=True):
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

    def step(self, mean: torch.Tensor, momentum: float | None = None) -> None:
        """Update the global parameters from the mean pseudo-gradient. ``momentum`` replaces SGD's."""
        if (outer := self.optimizer) is None:
            return
        if momentum is not None:
            outer.param_groups[0]["momentum"] = momentum
        for view, globals_ in zip(self._views(mean), self.globals, strict=True):
            globals_.grad = view
        outer.step()
        outer.zero_grad(set_to_none=True)

    def checksum(self) -> int:
        """Return a quick checksum of the global parameters and of ``moments``."""
        return quick_checksum([*self.globals, *self.moments()])

    def note_checksums(self) -> None:
        """Record the state that must stay unchanged until the next outer step."""
        self.committed_checksum, self._residual_checksum = self._checksums()

    def check_memory(self) -> bool:
        """Repair the residual, and return whether the global parameters and ``moments`` still match their checksum."""
        checksum, residual_checksum = self._checksums()
        if residual_checksum != self._residual_checksum:
            self.repair_residual()
        return checksum == self.committed_checksum

    def _checksums(self) -> tuple[int, int | None]:
        """Return ``checksum`` and that of the residual, with one wait for the device."""
        if self.residual is None:
            return self.checksum(), None
        checksum, residual_checksum = quick_checksums([*self.globals, *self.moments()], [self.residual])
        return checksum, residual_checksum

    def repair_residual(self) -> None:
        """Clear the residual after silent data corruption. That loses one rounding error, as healing does."""
        if self.residual is not None and self._residual_checksum not in (None, quick_checksum([self.residual])):
            logger.warning("FP8's error feedback has changed in memory, and starts again at zero.")
            self.residual.zero_()
            self._residual_checksum = quick_checksum([self.residual])
            self.version += 1

    def settings(self, without: Collection[str]) -> list[tuple[str, float]]:
        """Return the numbers among the outer optimizer's options, such as its learning rate."""
        options = {} if (outer := self.optimizer) is None else outer.param_groups[0]
        return sorted(
            (key, value) for key, value in options.items() if isinstance(value, int | float) and key not in without
        )

    def restore(self, alpha: float = 0.0) -> None:
        """Start a new window: set the parameters to ``(1 - alpha) * global + alpha * local``."""
        for parameter, globals_ in zip(self._parameters, self.globals, strict=True):
            shard = local(parameter)
            shard.copy_(globals_.lerp(shard.float(), alpha) if alpha else globals_)
        self.load_own_state((0, 0, 0.0))
        self.version += 1

    def start_from_parameters(self) -> None:
        """Make the parameters the global ones."""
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
        return tensors | {"steps": self.steps, "checksum": self.committed_checksum, VERSION: self.version}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the global parameters and the outer optimizer's state. The parameters stay."""
        for globals_, saved, moments in zip(self.globals, state["globals"], state["known"], strict=True):
            globals_.copy_(saved)
            if self.optimizer is not None:
                # The state arrives on the CPU. Step counts stay there; per-element state moves to the device.
                self.optimizer.state[globals_] = {
                    name: torch.empty_like(globals_).copy_(value) if _is_like(value, globals_) else copy.deepcopy(value)
                    for name, value in moments.items()
                }
        if self.residual is not None:
            self.residual.zero_()  # it belonged to the replaced state
            self._residual_checksum = quick_checksum([self.residual])
        self.committed_checksum = state["checksum"]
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
        return {"values": self.residual, "checksum": self._residual_checksum, VERSION: self.version}

    def load_residual(self, state: dict[str, Any]) -> None:
        if self.residual is not None:
            self.residual.copy_(state["values"])
            self._residual_checksum = state["checksum"]

    def tensors(self) -> dict[str, torch.Tensor]:
        """Return the global parameters, optimizer state and residual by name, sharded like the parameters.

        Checkpoints are loaded into these tensors in place.
        """
        residual = [None] * len(self.globals) if self.residual is None else self._views(self.residual)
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
        if isinstance(self.optimizer, torch.optim.SGD):
            for globals_ in self.globals if self.optimizer.defaults["momentum"] else ():
                self.optimizer.state[globals_] = {MOMENTUM: torch.zeros_like(globals_)}
        elif self.optimizer is not None:
            before = [globals_.clone() for globals_ in self.globals]
            self.step(torch.zeros(self.numel, device=self._device))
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

    def _views(self, buffer: torch.Tensor) -> list[torch.Tensor]:
        chunks = buffer.split([tensor.numel() for tensor in self.globals])
        return [chunk.view(tensor.shape) for chunk, tensor in zip(chunks, self.globals, strict=True)]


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


MEAN_ROUNDING = 1e-5
"""A bound for the relative error of a weighted mean of equal values in float32."""


class FloatBuffers:
    """The persistent float buffers of a model, such as the router biases of a mixture of experts.

    Each outer step averages them over the contributing replicas, so that they do not drift apart. Non-persistent
    buffers are computed tables, which are already equal in all replicas. A frozen bias keeps its exact values, unless
    the replicas have loaded different ones.
    """

    def __init__(self, model_parts: Iterable[torch.nn.Module]) -> None:
        self._buffers: list[torch.Tensor] = []
        self._is_frozen: list[bool] = []
        for model in model_parts:
            frozen_layers = [each for each in model.modules() if getattr(each, "freeze_expert_bias", False)]
            frozen = {id(buffer) for layer in frozen_layers for buffer in layer.buffers(recurse=False)}
            buffers = [buffer for buffer in persistent_buffers(model) if buffer.is_floating_point()]
            self._buffers += map(local, buffers)
            self._is_frozen += [id(buffer) in frozen for buffer in buffers]
        self.size = sum(buffer.numel() for buffer in self._buffers)
        """Number of float32 elements in the all-reduce buffer."""
        self.start_from_buffers()

    def start_from_buffers(self) -> None:
        """Take the present values as those after the last outer step."""
        self._synced = [host_copy(buffer) for buffer in self._buffers]

    def write(self, section: torch.Tensor) -> None:
        """Copy the buffers into ``section``, float32 (size,)."""
        for view, buffer in self._views(section):
            view.copy_(buffer)

    def read(self, section: torch.Tensor, weight: torch.Tensor) -> None:
        """Set the buffers to the mean, given the summed ``section``. Replicas that did not contribute added zeros."""
        if not self._buffers or weight.item() == 0:
            return
        for (view, buffer), before, is_frozen in zip(self._views(section), self._synced, self._is_frozen, strict=True):
            buffer.copy_(view / weight)
            if is_frozen and torch.allclose(host_copy(buffer), before, rtol=MEAN_ROUNDING, atol=0):
                buffer.copy_(before)
        self.start_from_buffers()

    def restore(self) -> None:
        """Set the buffers to their values after the last outer step."""
        for buffer, value in zip(self._buffers, self._synced, strict=True):
            buffer.copy_(value)

    def digest(self) -> str:
        """Return a hash of the values after the last outer step, or "" if there are no buffers."""
        return digest(self._synced) if self._synced else ""

    def state_dict(self) -> list[torch.Tensor]:
        """Return the values after the last outer step, on the CPU."""
        return self._synced

    def load_state_dict(self, synced: list[torch.Tensor]) -> None:
        """Load a peer's values after the last outer step. The live buffers arrive with its model."""
        self._synced = [tensor.clone() for tensor in synced]

    def _views(self, section: torch.Tensor) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        chunks = section.split([buffer.numel() for buffer in self._buffers])
        for view, buffer in zip(chunks, self._buffers, strict=True):
            yield view.view(buffer.shape), buffer
