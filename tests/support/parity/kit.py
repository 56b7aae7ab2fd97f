"""A tiny Llama on numbered rows, and the notes by which two runs are compared."""

import dataclasses
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.config import Configurable

from tests.support.titan import BaseDataLoader, debug_config, microbatch, model_of, set_checkpoints

LENGTH = 16
STEPS = 12


def note(kind, value=None):
    """Record a call in a rank. Each process has its own file."""
    if torch.distributed.is_initialized() and torch.distributed.get_backend() != "fake":
        with Path(f"notes-{os.getpid()}").open("a", encoding="utf-8") as file:
            print(json.dumps([kind, value]), file=file)


def batch(row):
    """Return a batch whose first token is its row."""
    tokens = torch.randint(16, (LENGTH + 1,), generator=torch.Generator().manual_seed(row))
    tokens[0] = row
    return microbatch(tokens[:-1], tokens[1:])


class Rows(BaseDataLoader):
    """Every ``dp_world_size``-th row."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_rank, dp_world_size, **_):
        self.config = config
        self.rows = range(dp_rank, 1000, dp_world_size)
        self.read = 0

    def __iter__(self):
        while True:
            self.read += 1
            yield batch(self.rows[self.read - 1])

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.read = state["read"]


class NoTokenizer(Configurable):
    @dataclass(kw_only=True, slots=True)
    class Config(Configurable.Config):
        pass

    def __init__(self, config, **_):
        pass


def stock():
    config = debug_config(seq_len=LENGTH, batch=1, layers=1)
    set_checkpoints(config, interval=4, last_save_model_only=False)
    config.loss = CrossEntropyLoss.Config(global_vocab_size=model_of(config).vocab_size)
    config.tokenizer = NoTokenizer.Config()
    config.dataloader = Rows.Config()
    config.training.steps = STEPS
    config.metrics.log_freq = 1
    config.debug.seed = 0
    return config


def extended(config, *mixins, **more_fields):
    """Return the configuration of a subclass of what ``config`` builds."""
    added = [(name, type(value), field(default=value)) for name, value in more_fields.items()]
    kind = dataclasses.make_dataclass("Config", added, bases=(type(config),), kw_only=True, slots=True)
    type(mixins[0].__name__, (*mixins, type(config)._owner), {"Config": kind})
    return kind(**{each.name: getattr(config, each.name) for each in dataclasses.fields(config)})
