"""A callback that records which samples are in a rank's weights, and what each outer step commits."""

from __future__ import annotations

import hashlib
import itertools
import json
import random
import time
from pathlib import Path

import monarch_titan as mt
from monarch_titan.runtime.files import write_atomically
from monarch_titan.training.tensors import local

WRONG = 1e4
"""The value of a damaged number."""

KNOWN_BATCHES = 500
"""Batches of each shard whose content is listed: more than any schedule trains."""


def _name(tokens):
    return hashlib.sha256(tokens.numpy().tobytes()).hexdigest()[:12]


class Audit(mt.Callback):
    """Knows a sample by the tokens that enter the model, not by the counters of the code under test.

    Its state is the list of uncommitted samples in the weights. So it follows them into copies and checkpoints.
    """

    def __init__(self, damage):
        self._damage, self._strikes = damage, 0
        self.samples = []
        """[shard, index] in the order of training."""
        self._places = {}

    def state_dict(self):
        return {"replica": self.trainer.context.replica, "samples": self.samples}

    def load_state_dict(self, state):
        # Where gradients are averaged, a sample reaches the weights only after its commit.
        in_weights = self.trainer.config.fault_tolerance.semi_sync_method != "none"
        self.samples = list(state["samples"]) if in_weights and state["replica"] == self.trainer.context.replica else []

    @property
    def _folder(self):
        return Path(self.trainer.context.dump_folder).parent

    @property
    def _data(self):
        return self.trainer.membership.data

    @property
    def quorum(self):
        return f"{self.trainer.context.lighthouse} {self.trainer.manager.client.group_id}"

    def note(self, kind, **values):
        context = self.trainer.context
        line = {"kind": kind, "time": time.time(), "quorum": self.quorum, **context.ids(), **values}
        with (self._folder / "audit.jsonl").open("a", encoding="utf-8") as file:
            file.write("\n" + json.dumps(line))  # a kill can cut a write at the end of a page

    def on_begin(self):
        for shard, names in enumerate(self._reference()):
            self._places |= {name: [shard, index] for index, name in enumerate(names)}
        self.trainer.model_parts[0].register_forward_pre_hook(self._train)

    def _reference(self):
        """Return the batches of each shard as a reader without failures gets them."""
        context, shards = self.trainer.context, range(self.trainer.config.monarch.data_shards)
        path = self._folder / f"batches_{context.rank}.json"
        if not path.exists():
            loaders = (itertools.islice(self._data.loaders.open(shard), KNOWN_BATCHES) for shard in shards)
            names = [[_name(inputs["input"]) for inputs, _ in loader] for loader in loaders]
            write_atomically(own := path.with_suffix(f".{context.replica}"), json.dumps(names))
            own.rename(path)
        return json.loads(path.read_text(encoding="utf-8"))

    def _train(self, _, arguments):
        if not self.trainer.context.idle:
            self.samples = [*self.samples, self._places.get(_name(arguments[0]), [-1, -1])]

    def damage(self):
        """After a backward pass, spoil a gradient if the batch is a bad one, or by chance a weight or a moment."""
        context, loop = self.trainer.context, self.trainer.membership
        if context.idle or not any(each.optimizer_norm for each in loop.sync._guard._baseline.periods):
            return  # without a past, a replica that trains alone cannot be judged
        optimizer, self._strikes = self.trainer.optimizers.optimizers[0], self._strikes + 1
        parameter, dice = optimizer.param_groups[0]["params"][0], random.Random(f"{context.ids()} {self._strikes}")
        if context.rank == 0 and random.Random(str(self.samples[-1])).random() < self._damage:
            local(parameter.grad)[0] = WRONG
        if dice.random() < self._damage:
            loop.writer.wait()
            local(dice.choice([parameter, optimizer.state[parameter]["exp_avg_sq"]]))[0] = WRONG

    def damage_sum(self, buffer):
        """By chance, spoil a value of the sum that this rank has received."""
        self._strikes += 1
        if random.Random(f"{self.trainer.context.ids()} {self._strikes}").random() < self._damage:
            [*buffer.buckets, buffer.values][0][:1] = WRONG**2

    def offer(self):
        """Record the samples that this rank is about to send."""
        seen = self._data.consumed
        self._before = {"parent": seen.lineage, "before": list(seen.counts), "skipped_before": seen.skipped}
        self._owned = seen.owners.of(seen.replica)
        # With a sync delay, the last samples of another shard count when the replica returns to that shard.
        delay = self.trainer.config.fault_tolerance.applied_delay
        sent = {self._data.batches.present.shard} & {*self._owned} if delay else self._owned
        self._offered = [sample for sample in self.samples if sample[0] in [-1, *sent]]
        self.note("offer", parent=seen.lineage, samples=self._offered)

    def commit(self):
        """Record the state after an outer step, and forget the samples that it has committed."""
        sync = self.trainer.membership.sync
        seen, state = self._data.consumed, sync.digest() + sync.optimizer_digest()
        after = {"lineage": seen.lineage, "counts": seen.counts, "state": state, "step": self.trainer.step}
        weights = sync.fragments[0].globals[0] if sync.window else next(self.trainer.model_parts[0].parameters())
        after |= {
            "skipped": seen.skipped,
            "spike": sync._guard.drops_window,
            "largest": local(weights).abs().max().item(),
        }
        is_undone = sync._guard.drops_window and not sync._guard.skips_data
        self.note("commit", outer_step=sync.outer_step, own=[] if is_undone else self._offered, **self._before, **after)
        kept = [shard for shard in self._owned if seen.reads(shard)]
        self.samples = [
            [shard, index] for shard, index in self.samples if shard in kept and index >= seen.counts[shard]
        ]
