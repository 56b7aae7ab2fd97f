"""The weights that ``run.toml`` must give, in plain torch. A test says which replica trains which steps and shard."""

import copy
from collections import Counter

import torch

from tests.support.threads.model import ADAMW, Bigram, batch

TRAINED = ("embedding", "head")


class Reference:
    """Replicas with AdamW, joined by DiLoCo or by the mean of their gradients."""

    def __init__(self, replicas=2):
        self.models = [Bigram(Bigram.Config()) for _ in range(replicas)]
        for model in self.models:
            model.init_weights()
        self.optimizers = [torch.optim.AdamW([model.embedding, model.head], **ADAMW) for model in self.models]
        self.weights = copy.deepcopy(self.models[0].state_dict())
        """The global parameters and buffers."""
        self.step = 0
        self.lr = ADAMW["lr"]
        self.next_batch = Counter()
        """Shard -> number of its next batch."""
        self.tokens = Counter()
        """Replica -> its weight in the next outer step."""
        self._velocity = dict.fromkeys(TRAINED, 0.0)

    def windows(self, count=1, *, steps=4, shards=None, **outer):
        """Train whole windows. ``shards`` is replica -> shard, by default each replica's own."""
        for _ in range(count):
            for replica, shard in (shards or self._own_shards()).items():
                self.train(replica, range(self.step + 1, self.step + steps + 1), shard)
            self.outer_step(self.step + steps, **outer)
        return self

    def train(self, replica, steps, shard=None, scale=1.0):
        """Take the inner steps with these numbers."""
        for step in steps:
            loss, tokens = self._loss(replica, replica if shard is None else shard, scale)
            self._update(replica, loss, step)
            self.tokens[replica] += tokens

    def outer_step(self, step, *, lr=0.7, momentum=0.9, edited=()):
        """Apply the mean update of all tokens with Nesterov momentum, and start all replicas from the result."""
        for name in edited:
            self.weights[name], self._velocity[name] = self._mean(name).clone(), 0.0
        for name in set(TRAINED) - set(edited):
            gradient = self.weights[name] - self._mean(name)
            self._velocity[name] = momentum * self._velocity[name] + gradient
            self.weights[name] -= lr * (gradient + momentum * self._velocity[name])
        self.weights["usage"] = self._mean("usage")
        self.step = step
        self.drop_window()

    def drop_window(self):
        """Return all replicas to the global weights."""
        for model in self.models:
            model.load_state_dict(self.weights)
        self.tokens.clear()

    def heal(self, replica, peer):
        """Give a replica the inner optimizer and the buffer of a peer."""
        self.models[replica].usage.copy_(self.models[peer].usage)
        self.optimizers[replica].load_state_dict(copy.deepcopy(self.optimizers[peer].state_dict()))

    def synchronous_steps(self, count=1, *, shards=None):
        """Train one model on a batch of each of the listed shards per step. Buffers are not compared then."""
        for _ in range(count):
            losses = [self._loss(0, shard) for shard in shards or self._own_shards()]
            total = sum(tokens for _, tokens in losses)
            self.step += 1
            self._update(0, sum(loss * tokens / total for loss, tokens in losses), self.step)
        self.weights = {name: self.models[0].state_dict()[name] for name in TRAINED}
        return self

    def _own_shards(self):
        return {replica: replica for replica in range(len(self.models))}

    def _loss(self, replica, shard, scale=1.0):
        tokens, labels = batch(shard, self.next_batch[shard])
        self.next_batch[shard] += 1
        loss = torch.nn.functional.cross_entropy(self.models[replica](tokens, scale)[0], labels[0])
        return loss, int((labels >= 0).sum())

    def _update(self, replica, loss, step):
        optimizer = self.optimizers[replica]
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.models[replica].parameters(), 1.0)
        optimizer.param_groups[0]["lr"] = self.lr * (1 - (step - 1) / 100)
        optimizer.step()

    def _mean(self, name):
        terms = (tokens * self.models[replica].state_dict()[name] for replica, tokens in self.tokens.items())
        return sum(terms) / self.tokens.total()
