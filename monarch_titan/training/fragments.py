"""Fragments of a model: parameters that take their outer steps together, see ``training.diloco``.

Float buffers that training changes: replicas average them with the parameters, or they would drift apart.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import torch

from monarch_titan.control.import_path import imported
from monarch_titan.training.tensors import digest, host_copy, local, shard_like

if TYPE_CHECKING:
    from monarch_titan.options.sections import FaultTolerance

MOMENTUM = "momentum_buffer"
"""What SGD calls it."""


def outer_sgd(config: FaultTolerance) -> dict[str, Any]:
    """Arguments of ``torch.optim.SGD`` for the global parameters."""
    outer = config.outer_optimizer
    plain = {"lr": outer.lr, "momentum": outer.momentum, "nesterov": outer.nesterov}
    return {"lr": 1.0} if config.semi_sync_method == "local_sgd" else plain


def own_optimizer(config: FaultTolerance) -> Callable[[list[torch.Tensor]], torch.optim.Optimizer]:
    """What makes the outer optimizer that a user has named. Raises what importing it does."""
    outer = config.outer_optimizer
    return functools.partial(imported(outer.optimizer), lr=outer.lr, **outer.options)


def outer_optimizer(config: FaultTolerance) -> Callable[[list[torch.Tensor]], torch.optim.Optimizer]:
    """What makes the optimizer of the global parameters."""
    own = config.semi_sync_method == "diloco" and config.outer_optimizer.optimizer
    return own_optimizer(config) if own else functools.partial(torch.optim.SGD, **outer_sgd(config))


class Fragment:
    """Parameters that are synchronised together, their global values and their outer optimizer.

    Args:
        parameters: (name, parameter) pairs, DTensor or not, any shape and float dtype; only local shards are used.
        outer: makes the optimizer of a list of tensors.
        device: where the parameters are; an empty fragment takes part in the all-reduce, too.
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
        self.contributes = True
        """False from healing until this fragment's next turn: its window is not this replica's own."""
        self.residual: torch.Tensor | None = None
        """What FP8 has lost of our pseudo-gradients so far, float32 (numel,); None where it is not made up for."""

    def pseudo_gradient(self, extra: int = 0) -> torch.Tensor:
        """Flat float32 buffer (numel + 1 + extra): the weighted pseudo-gradient of all parameters, weight, zeros."""
        buffer = torch.zeros(self.numel + 1 + extra, dtype=torch.float32, device=self._device)
        if self.contributes:
            for view, globals_, parameter in zip(self._views(buffer), self.globals, self._parameters, strict=True):
                torch.sub(globals_, local(parameter), out=view)
            buffer[self.numel] = 1.0
        return buffer

    def step(self, buffer: torch.Tensor) -> None:
        """Move the global parameters along the summed ``buffer``; nothing to learn from where all weights were 0."""
        if self.optimizer is None:
            return
        buffer[: self.numel] /= buffer[self.numel].clamp(min=1.0)
        for view, globals_ in zip(self._views(buffer), self.globals, strict=True):
            globals_.grad = view
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)

    def restore(self, alpha: float = 0.0) -> None:
        """Set the parameters to ``(1 - alpha) * global + alpha * own``: the start of a new window."""
        for parameter, globals_ in zip(self._parameters, self.globals, strict=True):
            own = local(parameter)
            own.copy_(globals_.lerp(own.float(), alpha) if alpha else globals_)
        self.contributes = True

    def require_finite(self) -> None:
        """Raises FloatingPointError, naming the first, when a parameter of our own window has a NaN or an infinity."""
        if not self.contributes or not self._parameters:
            return
        finite = torch.stack([local(parameter).isfinite().all() for parameter in self._parameters]).tolist()
        if not all(finite):
            raise FloatingPointError(f"{self._names[finite.index(False)]} is not finite after this window")

    def state_dict(self) -> dict[str, Any]:
        """Global parameters and what the outer optimizer knows of each, as copies in the host's memory."""
        known = [
            {name: host_copy(value) if isinstance(value, torch.Tensor) else value for name, value in state.items()}
            for state in self._known()
        ]
        return {"globals": [host_copy(tensor) for tensor in self.globals], "known": known}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take a peer's global parameters and optimizer; the running window is then no longer our own."""
        for globals_, saved, known in zip(self.globals, state["globals"], state["known"], strict=True):
            globals_.copy_(saved)
            if self.optimizer is not None:
                # TorchFT delivers in the CPU's memory, where a count of steps belongs and nothing else does.
                self.optimizer.state[globals_] = {
                    name: torch.empty_like(globals_).copy_(value) if _is_like(value, globals_) else copy.copy(value)
                    for name, value in known.items()
                }
        if self.residual is not None:
            self.residual.zero_()  # what it was lost from is gone
        self.contributes = False

    def tensors(self) -> dict[str, torch.Tensor]:
        """Global parameters, what the optimizer knows, and residual by name, laid out as the parameters; a checkpoint
        is loaded into them."""
        residual = [None] * len(self.globals) if self.residual is None else self._views(self.residual)
        shards: dict[str, Sequence[Any]] = {"globals": self.globals, "residual": residual}
        known = self._known()
        for kind in sorted({kind for state in known for kind in state}):
            shards[_saved_as(kind)] = [state.get(kind) for state in known]
        return {
            f"{kind}.{name}": shard_like(parameter, shard) if _is_like(shard, local(parameter)) else shard
            for kind, values in shards.items()
            for name, parameter, shard in zip(self._names, self._parameters, values, strict=True)
            if isinstance(shard, torch.Tensor)
        }

    def expect_state(self, saved: Collection[str]) -> None:
        """Make room for what a checkpoint has of the optimizer's state: ``saved`` has its names, as in ``tensors``.

        What it lacks begins anew, because the run had another outer optimizer, say.
        """
        if isinstance(self.optimizer, torch.optim.SGD):
            for globals_ in self.globals if self.optimizer.defaults["momentum"] else ():
                self.optimizer.state[globals_] = {MOMENTUM: torch.zeros_like(globals_)}
        elif self.optimizer is not None:
            before = [globals_.clone() for globals_ in self.globals]
            self.step(torch.zeros(self.numel + 1, device=self._device))
            for globals_, value in zip(self.globals, before, strict=True):
                globals_.copy_(value)
        for name, globals_, known in zip(self._names, self.globals, self._known(), strict=False):
            if self.optimizer is not None and not any(f"{_saved_as(kind)}.{name}" in saved for kind in known):
                self.optimizer.state.pop(globals_, None)

    def _known(self) -> list[dict[str, Any]]:
        """What the outer optimizer knows of each parameter; nothing before its first step."""
        if self.optimizer is None:
            return []
        every = [self.optimizer.state.get(tensor, {}) for tensor in self.globals]
        return [{name: value for name, value in state.items() if value is not None} for state in every]

    def optimizer_tensors(self) -> list[torch.Tensor]:
        """All that it knows, in a fixed order."""
        values = (value for state in self._known() for _, value in sorted(state.items()))
        return [value for value in values if isinstance(value, torch.Tensor)]

    def momentum(self) -> list[torch.Tensor | None]:
        """SGD's momentum of each parameter, None before its first step."""
        return [state.get(MOMENTUM) for state in self._known()]

    def _views(self, buffer: torch.Tensor) -> list[torch.Tensor]:
        parts = buffer[: self.numel].split([tensor.numel() for tensor in self.globals])
        return [part.view(tensor.shape) for part, tensor in zip(parts, self.globals, strict=True)]


def _saved_as(kind: str) -> str:
    """How the name of a part of the optimizer's state begins in a checkpoint."""
    return "momentum" if kind == MOMENTUM else f"outer_{kind}"


def _is_like(value: Any, tensor: torch.Tensor) -> bool:
    """Whether a value has an element for each of the tensor's; a number of steps has none."""
    return isinstance(value, torch.Tensor) and value.dim() > 0 and value.shape == tensor.shape


def split(parameters: list[tuple[str, torch.Tensor]], num_fragments: int) -> list[list[tuple[str, torch.Tensor]]]:
    """Cut the parameters into ``num_fragments`` runs of about equal size, in model order.

    Every parameter is in exactly one fragment by construction. The cut depends on full shapes only, so it is the same
    in every replica. A fragment can be empty where a rank holds fewer parameters than there are fragments.
    """
    total = sum(parameter.numel() for _, parameter in parameters)
    fragments: list[list[tuple[str, torch.Tensor]]] = [[] for _ in range(num_fragments)]
    seen = 0
    for name, parameter in parameters:
        middle = seen + parameter.numel() / 2
        fragments[min(num_fragments - 1, int(middle * num_fragments / total))].append((name, parameter))
        seen += parameter.numel()
    return fragments


class FloatBuffers:
    """The float buffers of a model that a checkpoint holds, such as the router biases of a mixture of experts.

    Each outer step sets them to their mean over the replicas that contribute. Tables that can be computed anew, which
    no checkpoint holds, are the same everywhere as it is.

    Args:
        model_parts: the modules whose buffers they are.
    """

    def __init__(self, model_parts: Iterable[torch.nn.Module]) -> None:
        self._buffers: list[torch.Tensor] = []
        for model in model_parts:
            kept = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()}
            self._buffers += [
                local(buffer) for buffer in model.buffers() if id(buffer) in kept and buffer.is_floating_point()
            ]
        self.size = sum(buffer.numel() for buffer in self._buffers)
        """Float32 elements in an all-reduce."""
        self._common = [host_copy(buffer) for buffer in self._buffers]

    def write(self, part: torch.Tensor) -> None:
        """Put the values into ``part``, float32 (size,)."""
        for view, buffer in self._views(part):
            view.copy_(buffer)

    def read(self, part: torch.Tensor, weight: torch.Tensor) -> None:
        """Take the mean out of the sum over replicas of their parts; those who did not contribute have left zeros."""
        if not self._buffers or weight.item() == 0:
            return
        for view, buffer in self._views(part):
            buffer.copy_(view / weight)
        self._common = [host_copy(buffer) for buffer in self._buffers]

    def digest(self) -> str:
        """Hash of the values after the last outer step, empty where there are none."""
        return digest(self._common) if self._common else ""

    def state_dict(self) -> list[torch.Tensor]:
        """The values after the last outer step, in the host's memory."""
        return self._common

    def load_state_dict(self, common: list[torch.Tensor]) -> None:
        """Take a peer's; the buffers themselves come with its model."""
        self._common = [tensor.clone() for tensor in common]

    def _views(self, part: torch.Tensor) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        parts = part.split([buffer.numel() for buffer in self._buffers])
        for view, buffer in zip(parts, self._buffers, strict=True):
            yield view.view(buffer.shape), buffer
