"""A tiny Llama with the two parameters of a tally, which ``tests.simulators.histories.oracle`` reads."""

from dataclasses import dataclass, replace

from torch import nn
from torchtitan.models.llama3.model import Llama3Model

from monarch_titan.options.overlay import derive
from tests.integration import tiny
from tests.simulators.histories.reading import WEIGHTS
from tests.support.titan import model_of, optim, optimizers, set_model

GRADIENT_SCALE = 0.01
"""Keeps the tally's gradient small beside the others, whose norm the run watches."""


class TalliedLlama(Llama3Model):
    @dataclass(kw_only=True, slots=True)
    class Config(Llama3Model.Config):
        pass

    number = None
    """That of the next forward pass, or None if it is not to reach the weights."""

    def __init__(self, config):
        super().__init__(config)
        holder = replace(config.norm, normalized_shape=WEIGHTS, param_init={"weight": nn.init.zeros_})
        # The order decides their fragments.
        self._modules = {"first": holder.build(), **self._modules, "second": holder.build()}

    def forward(self, *arguments, **keywords):
        """Return Llama's own values, with a gradient for the weights of this pass."""
        tally = (self.first.weight + self.second.weight)[self.number or 0] * bool(self.number)
        return super().forward(*arguments, **keywords) * (1 + GRADIENT_SCALE * (tally - tally.detach()))


def job():
    config = tiny.llama3()
    config.torchtitan.module, config.torchtitan.config = __name__, "job"
    set_model(config, derive(model_of(config), TalliedLlama.Config))
    arguments = {"lr": 8e-4, "betas": (0.9, 0.95), "eps": 1e-8, "weight_decay": 0.1}
    tally = "^(first|second)", "AdamW", arguments | {"betas": (0.0, 0.0)}
    optim(config).optimizer = optimizers(tally, (".*", "AdamW", arguments))
    optim(config).lr_scheduler.min_lr_factor = 0.5  # a step with the rate 0 would leave no trace
    return config
