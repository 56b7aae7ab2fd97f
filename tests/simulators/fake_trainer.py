"""A trainer with a small real model and optimizer, for tests of healing."""

import torch

from monarch_titan.rank.state_parts import StateScope, StateTable
from monarch_titan.training.recovery.trainer_state import trainer_parts
from tests.support.titan import LRSchedulersContainer, optimizers


class Model(torch.nn.Module):
    """Two layers, one of which is only used on request, a buffer that is saved and one that is not."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.layer, self.rare = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))
        self.register_buffer("mean", torch.zeros(4), persistent=False)

    def forward(self, x, rare):
        self.seen += len(x)
        self.mean.lerp_(x.mean(0), 0.1)
        return self.rare(self.layer(x)) if rare else self.layer(x)


class FakeTrainer:
    """The parts of TorchTitan's trainer that healing moves, with TorchTitan's own optimizers and schedule."""

    def __init__(self, seed=0, steps=0):
        self.model_parts = [Model(seed), Model(seed + 1)]
        groups = ("bias", "Adam", {"lr": 0.02}), (".*", "AdamW", {"lr": 0.01, "weight_decay": 0.1})
        config = optimizers(*groups, implementation="for-loop")
        self.optimizers = config.build(model_parts=self.model_parts)
        self.lr_schedulers = LRSchedulersContainer.Config(warmup_steps=3).build(
            optimizers=self.optimizers, training_steps=10
        )
        self.step = self.ntokens_seen = 0
        for _ in range(steps):
            self.train_step()

    def train_step(self, rare=True):
        self.step += 1
        self.ntokens_seen += 8
        self.optimizers.zero_grad()
        data = torch.randn(8, 4, generator=torch.Generator().manual_seed(self.step))
        for model in self.model_parts:
            model(data, rare).square().mean().backward()
        self.optimizers.step()
        self.lr_schedulers.step()

    def state_dict(self):
        return {"step": self.step, "ntokens_seen": self.ntokens_seen}

    def load_state_dict(self, state):
        vars(self).update(state)

    def parts(self):
        return trainer_parts(self.model_parts, self.optimizers, self.lr_schedulers, self)

    def save(self):
        return StateTable(self.parts()).save(StateScope.QUORUM)

    def load(self, state):
        StateTable(self.parts()).load(StateScope.QUORUM, state)
