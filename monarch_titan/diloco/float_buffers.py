"""The float buffers of a model, which outer steps average. See ``diloco.diloco``."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from monarch_titan.rank.tensors import digest, fetch, host_copy, local, persistent_buffers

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
        fetches = [fetch(buffer) for buffer in self._buffers]
        # The last arrives last, so the host waits for the device once, and not for each router.
        self._synced = [arrived().clone() for arrived in reversed(fetches)][::-1]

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
