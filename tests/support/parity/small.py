"""The job of ``kit.stock`` with a model of 4,002 weights and without FSDP, for replicas as threads."""

from dataclasses import dataclass

import torch
from torchtitan.components.loss import CrossEntropyLoss

from tests.support.parity import kit
from tests.support.titan import Unsharded, set_model

VOCABULARY = 1000


class Small(Unsharded):
    @dataclass(kw_only=True, slots=True)
    class Config(Unsharded.Config):
        pass

    def __init__(self, config):
        super().__init__()
        self.embedding = torch.nn.Parameter(torch.empty(VOCABULARY, 2))
        self.head = torch.nn.Parameter(torch.empty(2, VOCABULARY))
        self.norm = torch.nn.RMSNorm(2)

    def init_weights(self, **_):
        generator = torch.Generator().manual_seed(0)  # threads share the default one
        for parameter in self.parameters():
            parameter.detach().uniform_(-1.0, 1.0, generator=generator)

    def forward(self, tokens, **_):
        return self.norm(self.embedding[tokens]) @ self.head


def stock():
    config = kit.stock()
    config.loss = CrossEntropyLoss.Config()
    set_model(config, Small.Config())
    return config
