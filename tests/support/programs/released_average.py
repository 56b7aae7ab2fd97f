"""The moving average in the manual of 5b9aeb1b, which must keep working."""

# ruff: noqa: PLW2901

import torch
from torch.distributed.tensor import DTensor

import monarch_titan as mt


class Average(mt.Callback):
    def __init__(self, decay=0.9):
        self.decay = decay
        self.weights = {}

    @torch.no_grad()
    def on_outer_step(self, outer_step):
        squares = 0.0
        for name, weight in self.trainer.model_parts[0].named_parameters():
            weight = (weight.to_local() if isinstance(weight, DTensor) else weight).float().cpu()
            average = self.weights.setdefault(name, weight.clone()).lerp_(weight, 1 - self.decay)
            squares += (weight - average).square().sum().item()
        self.log(from_average=squares**0.5)

    def state_dict(self):
        return self.weights

    def load_state_dict(self, state):
        self.weights = state
