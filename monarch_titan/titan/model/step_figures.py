"""Statistics from the forward pass, such as tokens per expert, from which optimizer hooks change the model."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from monarch_titan import upstream
from monarch_titan.titan.model.model_parts import local

BIAS = "expert_bias_E"

COUNTS = ("tokens_per_expert_E", "required_bias_histogram_EB")
"""The buffers of a layer with experts, or of its router, from which the routing bias follows."""

LOGITS = "max_attention_logits_H"
"""The list of Kimi's attention that has each pass's largest logits. QK clipping scales the weights by their maximum."""


class StepFigures:
    """Those figures of one rank's model."""

    def __init__(self, model_parts: Iterable[torch.nn.Module]) -> None:
        modules = [module for model in model_parts for module in model.modules()]
        self._balanced = [each for each in modules if getattr(each, BIAS, None) is not None and _counts_in(each)]
        self._counts = [count for layer in self._balanced for count in _counts_in(layer)]
        self._attentions = [module for module in modules if isinstance(vars(module).get(LOGITS), list)]

    def biases(self) -> list[torch.Tensor]:
        """Return the routing biases that follow from the counts."""
        return [getattr(layer, BIAS) for layer in self._balanced]

    def counts(self) -> list[torch.Tensor]:
        """Return the tensors that add up over the ranks. Changing them changes the model's."""
        return [local(getattr(module, name)) for module, name in self._counts]

    def maxima(self) -> list[torch.Tensor]:
        """Return the flat tensors of which the largest value of all ranks counts. Changing them changes the model's."""
        noted = [logits for attention in self._attentions if (logits := getattr(attention, LOGITS))]
        for logits in noted:
            logits[:] = [torch.stack(logits).amax(0)] if len(logits) > 1 else logits
        return [local(logits[0]) for logits in noted]

    def clear(self) -> None:
        """Forget the figures of earlier passes, as the hooks do after an update."""
        upstream.zero_all(self.counts())
        for attention in self._attentions:
            getattr(attention, LOGITS).clear()


def _counts_in(layer: torch.nn.Module) -> list[tuple[torch.nn.Module, str]]:
    """Return the module and the name of each of a layer's counts."""
    return [
        (module, name)
        for module in layer.modules()
        for name, _ in module.named_buffers(recurse=False)
        if name in COUNTS
    ]
