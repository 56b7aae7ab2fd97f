"""Replicas of ``outer_steps.py`` that exchange FP8."""

from __future__ import annotations

import torch

from monarch_titan.options.sections import Float8Comm
from tests.simulators.wires import Hub
from tests.support import outer_steps
from tests.support.outer_steps import Replica

FLOAT8 = Float8Comm(between_replicas=True, min_numel=1)

SIZES = (300, 40)


class Manager(outer_steps.Manager):
    """Whose replicas also exchange messages."""

    def exchange(self, run):
        self.peers.exchanges[self.rank] += 1
        hub = self.peers.hubs.setdefault(self.peers.exchanges[self.rank], Hub(len(self.peers.managers)))
        run(hub.wire(self.rank))


class Peers(outer_steps.Peers):
    def __init__(self, count):
        super().__init__(count)
        self.managers = [Manager(self, rank) for rank in range(count)]
        self.exchanges, self.hubs = [0] * count, {}


def replicas(count, float8=FLOAT8, sizes=SIZES, **config):
    """Of a model with random weights, the same in all of them."""
    made = []
    for manager in Peers(count).managers:
        torch.manual_seed(0)
        net = torch.nn.Sequential(*(torch.nn.Linear(size, 1, bias=False) for size in sizes))
        made.append(Replica(manager, net, float8=float8, **config))
    return made


def same(replicas):
    assert len({replica.sync.digest() for replica in replicas}) == 1
    assert len({replica.sync.optimizer_digest() for replica in replicas}) == 1
