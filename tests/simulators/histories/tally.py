"""A model whose weights tell which forward passes have reached them.

Each forward pass of a run gets a number, and moves the weight with that number in both of the model's parameters. The
inner optimizer has no momentum and no decay. So a weight differs from 0 exactly if its pass is in the model, whatever
the run has counted. Weight 0 belongs to no pass.
"""

from dataclasses import dataclass, field, fields

import torch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.trainer import Trainer

from monarch_titan import Callback
from tests.simulators.histories.reading import WEIGHTS
from tests.support import own_models
from tests.support.titan import BaseDataLoader, Unsharded, core, current_step, microbatch, with_core

_LOGITS = torch.tensor([[1.0, 0.0], [1.0, 0.0]])
_LABELS = torch.zeros(2, dtype=torch.int64)


def number_pass(shard, batch):
    """Return the number of a new forward pass over a batch. ``play`` replaces this function."""
    raise RuntimeError("this model trains only in the simulator")


class Tally(Unsharded):
    @dataclass(kw_only=True, slots=True)
    class Config(Unsharded.Config):
        pass

    def __init__(self, config):
        super().__init__()
        self.first = torch.nn.Parameter(torch.empty(WEIGHTS))
        self.second = torch.nn.Parameter(torch.empty(WEIGHTS))

    def init_weights(self, **_):
        for parameter in self.parameters():
            parameter.detach().zero_()

    def forward(self, tokens, **_):
        number = number_pass(*tokens.flatten().tolist())
        return (self.first[number] + self.second[number]) * _LOGITS.view(*tokens.shape, 2)


class TallyWithLayer(Tally):
    """Has a further parameter, which each pass moves until ``Freeze`` freezes it."""

    @dataclass(kw_only=True, slots=True)
    class Config(Tally.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        self.layer = torch.nn.Parameter(torch.empty(1))

    def forward(self, tokens, **_):
        return super().forward(tokens) + (self.layer - self.layer.detach()) * _LOGITS.view(*tokens.shape, 2)


class Freeze(Callback):
    """Keeps no state, so only the run can tell a restarted replica of it."""

    def __init__(self, step):
        self.step = step

    def on_step(self):
        if self.trainer.step == self.step:
            self.trainer.model_parts[0].layer.requires_grad_(False)


class Batches(BaseDataLoader):
    """The batches of a shard. The two tokens of each are the shard and the batch's number."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        lengths: list[int] = field(default_factory=list)
        """The batches in each shard. Without it, they never end."""

        @property
        def infinite(self):
            return not self.lengths

        repeat = infinite  # its name in TorchTitan 0.4

    def __init__(self, config, *, dp_rank, **_):
        self._config = config
        self._shard = dp_rank
        self._next = 0

    def __iter__(self):
        while self._config.infinite or self._next < self._config.lengths[self._shard]:
            tokens = torch.tensor([self._shard, self._next])
            self._next += 1
            yield microbatch(tokens, _LABELS)

    def state_dict(self):
        return {"next": self._next}

    def load_state_dict(self, state):
        self._next = state["next"]


class Idle(Callback):
    """Makes a run one with a user's code, which takes fewer shortcuts."""


class _Passed:
    """Keeps the last step number that the trainer, or one whose state it has taken, has seen."""

    passed = 0

    def state_dict(self):
        return super().state_dict() | {"passed": self.passed}

    def load_state_dict(self, state):
        self.passed = state["passed"]
        super().load_state_dict(state)


def note_gap(passed, step):
    """A plain trainer has missed step numbers. ``play`` replaces this function."""
    raise RuntimeError("this trainer trains only in the simulator")


class Plain(with_core(_Passed), Trainer):
    """Written for torchrun, where it sees every step number."""

    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def train_step(self, batches):
        state = core(self)
        step = current_step(self)
        if step > state.passed + 1:
            note_gap(state.passed, step)
        super().train_step(batches)
        state.passed = step


def plain_job():
    config = job()
    return Plain.Config(**{each.name: getattr(config, each.name) for each in fields(Plain.Config)})


def freezing_job():
    return job(TallyWithLayer)


def job(model=Tally):
    config = own_models.with_model(model.Config())
    config.loss = CrossEntropyLoss.Config()
    config.dataloader = Batches.Config()
    if config.validator is not None:
        config.validator.dataloader = Batches.Config()
    return config
