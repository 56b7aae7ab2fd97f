"""A callback that gives replicas wrong but finite numbers, on either TorchTitan."""

from __future__ import annotations

from pathlib import Path

import torch

import monarch_titan as mt
from monarch_titan.rank.tensors import local
from monarch_titan.training.trainer import rank_of

CALLBACK = f"{__name__}.Damage"


def damage(**options):
    """Return the overrides for a run with this callback."""
    table = "monarch.callback_options.Damage"
    return [f"monarch.callbacks=[{CALLBACK}]", *(f"{table}.{name}={value}" for name, value in options.items())]


class Damage(mt.Callback):
    """Changes the last rank's shard of a tensor, after the backward pass of a step.

    Args:
        target: ``weight``, ``gradient``, a key of the optimizer's state, or ``sum`` for the result of the next one.
        tensor: a part of the names of the parameters.
        bit: if not 0, this bit flips in ``values`` values of each, instead of all being multiplied by ``scale``.
        attempts: the launches of a replica that are hit. Each stands for other hosts.
        again: whether a step is hit again when it is repeated.
    """

    def __init__(
        self,
        steps=(),
        replicas=(1,),
        target="weight",
        tensor="lm_head",
        scale=-1000.0,
        bit=0,
        values=1,
        attempts=1,
        again=False,
    ):
        self._steps = steps
        self._replicas = replicas
        self._attempts = attempts
        self._again = again
        self._target, self._tensor, self._scale, self._bit, self._values = target, tensor, scale, bit, values

    def on_begin(self):
        complete = rank_of(self.trainer)._on_complete_gradients
        self._parameters = [each for part in self.trainer.model_parts for each in part.named_parameters()]
        rank_of(self.trainer)._on_complete_gradients = lambda: (self._strike(), complete())

    def _strike(self):
        context, step = self.trainer.context, self.trainer.step
        if step not in self._steps or context.replica not in self._replicas or context.attempt >= self._attempts:
            return
        struck = Path(context.dump_folder, f"struck_{step}")
        if context.rank < torch.distributed.get_world_size() - 1 or (struck.exists() and not self._again):
            return
        struck.touch()
        rank_of(self.trainer).loop.writer.wait()  # a snapshot of the step before may still be reading
        if self._target == "sum":
            rank_of(self.trainer).loop.sync._exchange.sum = self._sum_wrongly
            return
        for name, parameter in self._parameters:
            if self._tensor in name:
                self._change(local(self._of(parameter)))

    def _sum_wrongly(self, buffer, numel, *residual):
        exchange = rank_of(self.trainer).loop.sync._exchange
        del exchange.sum
        pending = exchange.sum(buffer, numel, *residual)
        self._change(buffer[:numel])
        return pending

    def _change(self, tensor):
        if self._bit:
            places = torch.randperm(tensor.numel(), generator=torch.Generator().manual_seed(self.trainer.step))
            tensor.view(-1).view(torch.int32)[places[: self._values]] ^= 1 << self._bit
        else:
            tensor.mul_(self._scale)

    def _of(self, parameter):
        if self._target in ("weight", "gradient"):
            return parameter if self._target == "weight" else parameter.grad
        states = (optimizer.state for optimizer in self.trainer.optimizers.optimizers)
        return next(state[parameter][self._target] for state in states if parameter in state)
