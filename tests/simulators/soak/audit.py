"""A callback that shows a rank's weights to the oracle, and damages them by chance."""

from __future__ import annotations

import hashlib
import itertools
import json
import random
from pathlib import Path

import monarch_titan as mt
from monarch_titan.rank.tensors import local
from monarch_titan.runtime.file_io import write_atomically
from monarch_titan.training.trainer import rank_of
from tests.support.titan import rows_of

WRONG = 1e4
"""The value of a damaged number."""

KNOWN_BATCHES = 500
"""Batches of each shard whose content is listed: more than any schedule trains."""

EMBEDDING = "tok_embeddings.weight"
"""The parameter that gets damaged."""


def _name(tokens):
    return hashlib.sha256(tokens.numpy().tobytes()).hexdigest()[:12]


class Audit(mt.Callback):
    """Knows a sample by the tokens that enter the model, not by the counters of the code under test."""

    def __init__(self, damage):
        self._damage = damage
        self._strikes = 0
        self._places = {}
        """The name of a batch -> its shard, and its number there. None for the padding of a rank without data."""
        self._place = None
        """That of the last batch."""
        self.number_pass = None
        """The rank sets this function, which gets the place of a batch and returns the number of its pass."""

    def on_begin(self):
        for shard, names in enumerate(self._reference()):
            self._places |= {name: (shard, index) for index, name in enumerate(names)}
        padding, _ = rank_of(self.trainer).loop.data.loaders.open(0).filled(None)
        self._places[_name(rows_of(padding)[0]["input"])] = None
        self.trainer.model_parts[0].register_forward_pre_hook(self._train, prepend=True)  # before FSDP gathers

    def _reference(self):
        """Return the batches of each shard as a reader without failures gets them."""
        context, shards = self.trainer.context, range(self.trainer.config.monarch.data_shards)
        path = Path(context.dump_folder).parent / f"batches_{context.rank}.json"
        if not path.exists():
            loaders = rank_of(self.trainer).loop.data.loaders
            batches = (itertools.islice(loaders.open(shard), KNOWN_BATCHES) for shard in shards)
            names = [[_name(rows_of(batch)[0]["input"]) for batch in each] for each in batches]
            write_atomically(own := path.with_suffix(f".{context.replica}"), json.dumps(names))
            own.rename(path)
        return json.loads(path.read_text(encoding="utf-8"))

    def _train(self, model, arguments):
        model.number = None
        if not self.trainer.context.idle:
            self._place = self._places[_name(arguments[0])]
            model.number = self.number_pass(self._place)

    @property
    def _embedding(self):
        return self.trainer.model_parts[0].get_parameter(EMBEDDING)

    @property
    def global_embedding(self):
        """This rank's shard of the embedding, as of the last outer step."""
        if not (sync := rank_of(self.trainer).loop.sync).window:
            return local(self._embedding).detach()
        (fragment,) = (each for each in sync.fragments if EMBEDDING in each.names)
        return fragment.state.globals[fragment.names.index(EMBEDDING)]

    def damage(self):
        """After a backward pass, spoil a gradient if the batch is a bad one, or by chance a weight or a moment."""
        context, loop = self.trainer.context, rank_of(self.trainer).loop
        if context.idle or not any(each.optimizer_norm for each in loop.sync._guard._baseline.periods):
            return  # without a past, a replica that trains alone cannot be judged
        optimizer, self._strikes = self.trainer.optimizers.optimizers[-1], self._strikes + 1
        parameter, dice = self._embedding, random.Random(f"{context.ids()} {self._strikes}")
        if context.rank == 0 and random.Random(str(self._place)).random() < self._damage:
            local(parameter.grad)[0] = WRONG
        if dice.random() < self._damage:
            loop.writer.wait()
            local(dice.choice([parameter, optimizer.state[parameter]["exp_avg_sq"]]))[0] = WRONG

    def damage_sum(self, buffer):
        """By chance, spoil a value of the sum that this rank has received, and has not measured yet."""
        self._strikes += 1
        if random.Random(f"{self.trainer.context.ids()} {self._strikes}").random() < self._damage:
            if buffer.buckets:
                buffer._bucket_sums[0]()  # waits for it
            [*buffer.buckets, buffer.values][0][:1] = WRONG**2
