"""A model of two small matrices, numbered batches, and their configurations."""

from dataclasses import dataclass, field

import torch
from torchtitan.components.loss import IGNORE_INDEX

from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support import own_models
from tests.support.titan import MINOR, BaseDataLoader, Unsharded, Validator, by_release, microbatch, optim, optimizers

VOCABULARY = 260
SEQ_LEN = 8
BAD_SCALE = 1e4
ADAMW = {"lr": 0.02, "betas": (0.9, 0.95), "eps": 1e-3, "weight_decay": 0.1}


class Bigram(Unsharded):
    """Predicts a token from the one before. ``gain`` is frozen, and ``usage`` follows the data, as a router's bias."""

    @dataclass(kw_only=True, slots=True)
    class Config(Unsharded.Config):
        pass

    def __init__(self, config):
        super().__init__()
        self.embedding = torch.nn.Parameter(torch.empty(VOCABULARY, 2))
        self.head = torch.nn.Parameter(torch.empty(2, VOCABULARY))
        self.gain = torch.nn.Parameter(torch.empty(1), requires_grad=False)
        self.register_buffer("usage", torch.empty(1))

    def init_weights(self, **_):
        generator = torch.Generator().manual_seed(0)  # threads share the default one
        for tensor in self.state_dict().values():
            tensor.uniform_(0.5, 1.0, generator=generator)

    def forward(self, tokens, scale=1.0, **_):
        if self.training:
            self.usage += tokens.float().mean() / 100
        return scale * self.gain * self.embedding[tokens] @ self.head


def batch(shard, number):
    """Return the inputs and labels of a batch. Shards differ in their number of masked labels."""
    tokens = torch.randint(16, (1, SEQ_LEN + 1), generator=torch.Generator().manual_seed(1000 * shard + number))
    labels = tokens[:, 1:].clone()
    labels[:, : 2 * shard + number % 3] = IGNORE_INDEX
    return tokens[:, :-1], labels


class NumberedBatches(BaseDataLoader):
    """The batches of one shard, from number 0."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        if MINOR == 3:
            infinite: bool = True
        else:
            repeat: bool = True
        lengths: list[int] = field(default_factory=list)
        """Batches in each shard, unless they are infinite."""
        bad: list[list[int]] = field(default_factory=list)
        """Shard, first and last number of the batches that give a huge loss and huge gradients."""
        names_reader: bool = False
        """Whether the state has the keys of TorchTitan's dataloaders."""

    def __init__(self, config, *, dp_rank, dp_world_size, **_):
        self._config = config
        self._key = f"dp_rank_{dp_rank}" if config.names_reader else "next"
        self._constants = {"world_size": dp_world_size} if config.names_reader else {}
        self._shard = dp_rank
        self._next = 0

    def __iter__(self):
        while getattr(self._config, by_release("infinite", "repeat")) or self._next < self._config.lengths[self._shard]:
            tokens, labels = batch(self._shard, self._next)
            is_bad = any(
                shard == self._shard and first <= self._next <= last for shard, first, last in self._config.bad
            )
            self._next += 1
            yield microbatch(tokens[0], labels[0], scale=torch.tensor(BAD_SCALE if is_bad else 1.0))

    def state_dict(self):
        return {self._key: self._next, **self._constants}

    def load_state_dict(self, state):
        self._next = state[self._key]


def on_numbers():
    """The model on ``NumberedBatches``."""
    config = own_models.unsharded(Bigram.Config(vocab_size=VOCABULARY), NumberedBatches.Config())
    optim(config).optimizer = optimizers((".*", "AdamW", ADAMW))
    return config


def validating():
    """The same, with a validation on ``NumberedBatches``."""
    config = on_numbers()
    config.validator = Validator.Config(dataloader=NumberedBatches.Config(), **by_release({"enable": True}, {}))
    return config


def on_texts():
    """The model on local text files, with one token for each byte."""
    config = on_numbers()
    config.dataloader = LocalTextDataLoader.Config()
    return config
