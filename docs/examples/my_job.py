"""A trainer, a loss, a block, a schedule, a dataset and a recovery policy, for TorchTitan 0.4 and 0.5.

Save this file and my.toml in your working folder, with rows of ``question`` and ``answer`` in questions.jsonl. Then run
``monarch-titan train my.toml``.
"""

import time
from dataclasses import dataclass, fields

import torch_remat
from torchtitan.components.data import IndexedJsonlSource, SingleDatasetConfig
from torchtitan.components.data.text_datasets import DATASETS, TextProcessor
from torchtitan.components.loss import IGNORE_INDEX, ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import LRSchedulersContainer
from torchtitan.models.llama3.model import Llama3TransformerBlock
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

import monarch_titan as mt


class MyTrainer(mt.MonarchTrainer):
    """Adds a metric and a time limit. This class works on every release of TorchTitan."""

    @dataclass(kw_only=True, slots=True)
    class Config(mt.MonarchTrainer.Config):
        hours: float = 24.0

    def train(self):
        self.began = time.monotonic()
        super().train()

    def train_step(self, data_iterator):
        super().train_step(data_iterator)
        self.log(hours=(time.monotonic() - self.began) / 3600)

    def should_continue_training(self):
        return super().should_continue_training() and time.monotonic() < self.began + 3600 * self.config.hours


class ZLoss(CrossEntropyLoss):
    """Adds a z-loss. A loss sums over the tokens of its rank, and divides by the token count of the replica."""

    @dataclass(kw_only=True, slots=True)
    class Config(CrossEntropyLoss.Config):
        z: float = 1e-4

    def __init__(self, config):
        super().__init__(config)
        self.z = config.z

    def __call__(self, pred, labels, global_loss_token_counts, **inputs):
        loss, metrics = super().__call__(pred, labels, global_loss_token_counts, **inputs)
        drift = pred.float().logsumexp(-1)[labels != IGNORE_INDEX].square().sum()
        return loss + self.z * drift / global_loss_token_counts, metrics


class ParallelBlock(Llama3TransformerBlock):
    """Runs attention and feed-forward in parallel. A model needs no registration: it trains as under torchrun."""

    @dataclass(kw_only=True, slots=True)
    class Config(Llama3TransformerBlock.Config):
        pass

    def forward(self, x, attention_metadata, positions=None, **unused):
        attention = self.attention(self.attention_norm(x), attention_metadata, positions)
        feed_forward = self.feed_forward(self.ffn_norm(x))
        torch_remat.recompute_needs_tensor(attention, feed_forward)  # activation checkpointing repeats the sum
        return x + attention + feed_forward


@dataclass(kw_only=True, slots=True)
class Halving(LRSchedulersContainer.Config):
    """Halves the learning rate at regular intervals."""

    every: int = 1000

    def build(self, *, optimizers, training_steps):
        stock = LRSchedulersContainer.Config(warmup_steps=0)  # it gives the first step the full rate
        container = stock.build(optimizers=optimizers, training_steps=training_steps)
        for scheduler in container.schedulers:
            scheduler.lr_lambdas = [lambda step: 0.5 ** (step // self.every)] * len(scheduler.lr_lambdas)
        return container


def as_text(row):
    return f"{row['question']}\n{row['answer']}"


DATASETS["questions"] = SingleDatasetConfig(
    source=IndexedJsonlSource.Config(patterns=("questions.jsonl",)),
    processor=TextProcessor.Config(text_fn=as_text),
)


class Patience(mt.RecoveryPolicy):
    """Gives a replica up if it runs out of memory. This class works on every release of TorchTitan."""

    def next(self, failures, cause=""):
        return mt.Action.GIVE_UP if "out of memory" in cause else super().next(failures, cause)


def my_config():
    """Give these classes to a small Llama. Leave out the lines that you do not need."""
    config = llama3_debugmodel(seq_len=128)
    config.model.layers = [
        ParallelBlock.Config(**{each.name: getattr(layer, each.name) for each in fields(layer)})
        for layer in config.model.layers
    ]
    config.optim.lr_scheduler = Halving(every=100, warmup_steps=0)
    loss = ZLoss.Config(global_vocab_size=config.model.vocab_size)
    return MyTrainer.Config.based_on(config, loss=ChunkedLossWrapper.Config(loss_fn=loss))
