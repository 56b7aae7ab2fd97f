"""A tiny Llama on numbered rows, for either TorchTitan, and the notes by which two runs are compared."""

import dataclasses
import json
import os
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torchtitan.config import Configurable
from torchtitan.trainer import Trainer

TITAN4 = hasattr(Trainer, "engine_cls")
TITAN5 = hasattr(Trainer.Config, "precision")
if TITAN4:
    from torchtitan.components.data.loader import BaseDataLoader, DataloaderExhaustedError
    from torchtitan.components.data.types import TokenizedTrainingMicrobatch
    from torchtitan.observability.metrics import MetricsProcessor
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel
else:
    from torchtitan.components.dataloader import BaseDataLoader, DataloaderExhaustedError
    from torchtitan.components.metrics import MetricsProcessor
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

__all__ = ["DataloaderExhaustedError", "MetricsProcessor"]

LENGTH = 16
STEPS = 12
LOG = "log_async" if TITAN5 else "log"
"""The method of the metrics processor that gets a step's loss."""
GENERATOR = "microbatch_generator" if TITAN4 else "batch_generator"


def note(kind, value=None):
    """Record a call in a rank. Each process has its own file."""
    if torch.distributed.is_initialized() and torch.distributed.get_backend() != "fake":
        with Path(f"notes-{os.getpid()}").open("a", encoding="utf-8") as file:
            print(json.dumps([kind, value]), file=file)


def batch(row):
    """Return a batch whose first token is its row."""
    tokens = torch.randint(16, (LENGTH + 1,), generator=torch.Generator().manual_seed(row))
    tokens[0] = row
    positions = torch.arange(LENGTH)
    if not TITAN4:
        return {"input": tokens[None, :-1], "positions": positions[None]}, tokens[None, 1:]
    return TokenizedTrainingMicrobatch(
        input=tokens[:-1],
        labels=tokens[1:],
        positions=positions,
        padding_mask=positions < 0,
        loss_token_counts=torch.tensor(LENGTH),
        routing_token_counts=torch.tensor([LENGTH]),
    )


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


def compile_nothing(model):
    (model.local_compile.regions if TITAN5 else model.local_compile_regions).clear()


def stock():
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.components.loss import CrossEntropyLoss

    if TITAN4:
        config = llama3_debugmodel(seq_len=LENGTH, attn_backend="flex")
        compile_nothing(config.model)
        config.training.num_tokens_per_microbatch_per_dp_rank = LENGTH
        config.checkpointer = CheckpointManager.Config(interval=4, last_save_model_only=False)
    else:
        config = llama3_debugmodel()
        config.training.seq_len = LENGTH
        config.training.local_batch_size = 1
        config.checkpoint = CheckpointManager.Config(enable=True, interval=4, last_save_model_only=False)
    model = config.model if TITAN4 else config.model_spec.model
    model.layers = model.layers[:1]
    config.loss = CrossEntropyLoss.Config(global_vocab_size=model.vocab_size)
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


def core(trainer):
    """Return the owner of the model and the checkpointer."""
    return trainer.engine if TITAN4 else trainer


def optim(owner):
    """Return the owner of optimizers and schedules: in a configuration, or in the ``core`` of a trainer."""
    return owner.optim if TITAN4 else owner


def finished_steps(trainer):
    return trainer.engine.num_completed_steps if TITAN4 else trainer.step


def count_step(trainer):
    """Do what TorchTitan's loop does before ``train_step``."""
    if not TITAN4:
        trainer.step += 1


def backward(trainer, data):
    """Compute the gradients of a batch with TorchTitan's own method, and return the loss."""
    tokens = torch.tensor(LENGTH)
    if TITAN4:
        counts = {"global_loss_token_counts": tokens, "global_routing_token_counts": tokens[None]}
        return trainer.engine.forward_backward(microbatch_groups=[[data]], **counts).loss
    trainer.optimizers.zero_grad()
    return Trainer.forward_backward_step(trainer, input_dict=data[0], labels=data[1], global_valid_tokens=tokens)


def update(trainer, loss):
    """Step the optimizers directly, and log."""
    optim(core(trainer)).optimizers.step()
    optim(core(trainer)).lr_schedulers.step()
    if TITAN4:
        trainer.engine.num_completed_steps += 1
    if trainer.metrics_processor.should_log(finished_steps(trainer)):
        more = {"num_flops": 0} if TITAN5 else {}
        getattr(trainer.metrics_processor, LOG)(finished_steps(trainer), loss.item(), loss.item(), 0.0, **more)
