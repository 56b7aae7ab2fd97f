"""``DiLoCo`` alone, for tests of its arithmetic, with a stand-in for its manager. ``threads`` has whole trainers."""

import contextlib
import dataclasses
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed import ReduceOp

from monarch_titan.diloco.diloco import DiLoCo
from monarch_titan.options.sections import FaultTolerance
from monarch_titan.rank.data_position import CommittedBatches
from monarch_titan.rank.global_request import GlobalRequest
from monarch_titan.rank.state_parts import StatePart, StateScope, StateTable
from tests.support.numbers import shards

ROWS = 4 * 2 * (3 * (4 + 8 + 3) + 1)
"""Bytes of both copies of the counts, requests, fingerprints and work of three replicas, and of the members' number."""

DESCRIPTION = 3 * 4
"""Bytes that describe a block of values, or a term."""

TAIL = ROWS + 4 + 3 * DESCRIPTION
"""Bytes of a buffer beside one block of values and their weight. It has one more term."""

TINY_ALPHA = 1e-12
"""A ``fragment_update_alpha`` with which a single fragment has its delay, and which changes no value."""


class Differ(Exception):
    """The members of an exchange differ. The argument has their fingerprints."""


class Peers:
    """Managers of several replicas whose collectives wait for each other, as in one quorum."""

    def __init__(self, count):
        self.barrier = threading.Barrier(count, timeout=20)
        self.buffers = [None] * count
        self.managers = [Manager(self, rank) for rank in range(count)]

    def together(self, calls):
        """Results of one call a replica, all running at once."""
        with ThreadPoolExecutor(len(calls)) as pool:
            return [future.result() for future in [pool.submit(call) for call in calls]]


class Manager:
    """What our DiLoCo and TorchFT's use of a manager."""

    _use_async_quorum = False
    attempt = 0
    discarded = False
    queues_collectives = False
    client = SimpleNamespace(group_id=1)

    def __init__(self, peers, rank):
        self.peers, self.rank = peers, rank
        self.step = 0
        self.refusals = 0
        """Votes to come against a commit."""
        self.heal_from = None
        self.healed = False
        self.registered = {}

    def register_state_dict_fn(self, key, load_state_dict, state_dict):
        self.registered[key] = load_state_dict, state_dict

    def serve(self, parts):
        self.registered |= {part.name: (part.loader(StateScope.QUORUM), part.save) for part in parts}

    @property
    def rank_and_size(self):
        return self.rank, len(self.peers.managers)

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]

    def announce_position(self, shard, batches, data):
        pass

    def publish_step(self, step):
        pass

    def failure_reason(self):
        return "refused"

    def waiting(self):
        return contextlib.nullcontext()

    def start_quorum(self, stand_ins=dict):
        """As in TorchFT, a peer serves the state with which it has come to the quorum."""
        self.peers.barrier.wait()
        self.healed = self.heal_from is not None
        if self.heal_from is not None:
            self.step = self.heal_from.step
            for key, (load, _) in self.registered.items():
                load(self.heal_from.registered[key][1]())
            self.heal_from = None
        self.peers.barrier.wait()

    def allreduce(self, tensor, should_quantize=False, reduce_op=ReduceOp.AVG):
        buffers, barrier = self.peers.buffers, self.peers.barrier
        buffers[self.rank] = tensor.clone()
        barrier.wait()
        tensor.copy_(sum(buffers))
        if reduce_op == ReduceOp.AVG:
            tensor /= len(buffers)
        barrier.wait()
        return SimpleNamespace(wait=lambda: True)

    def confirm(self, is_right, reason):
        assert is_right(), reason

    def exchanged(self):
        return self.refusals == 0

    def reject(self, members):
        raise Differ(members)

    def should_commit(self):
        committed = self.refusals == 0
        self.refusals -= not committed
        self.step += committed
        return committed

    def current_step(self):
        return self.step

    def num_participants(self):
        return len(self.peers.managers)

    def allow_state_dict_read(self):
        pass

    def disallow_state_dict_read(self):
        pass


NO_CLOCK = SimpleNamespace(position=0)
"""For a test of one exchange of gradients."""


class _Clock:
    """The clock of a Replica whose test sets ``progress`` and ``at_end``."""

    def __init__(self, replica):
        self._replica = replica

    passes_all_steps = False
    schedule_start = added_steps = 0
    last_step = math.inf
    step = position = property(lambda self: self._replica.progress[0])
    schedule_steps = property(lambda self: self._replica.progress[1])
    at_end = property(lambda self: self._replica.at_end)


class Replica:
    """A model, its manager and its DiLoCo. Without ``clock``, the test sets the step."""

    def __init__(
        self,
        manager,
        model,
        method="diloco",
        sync_steps=1,
        float8=None,
        num_shards=3,
        ramp=False,
        clock=None,
        **options,
    ):
        frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
        config = FaultTolerance(semi_sync_method=method, sync_steps=sync_steps, **options)
        config.outer_optimizer = dataclasses.replace(config.outer_optimizer, ramp_momentum=ramp)
        self.manager, self.model = manager, model
        self.outcomes = []
        self.rank = getattr(manager, "rank", 0)
        self.seen = CommittedBatches(num_shards, self.rank)
        self.batches = shards(self.seen, self.rank)
        self.seen_then = []
        self.at_end = False
        self.progress = 0, 0
        """The step, and the length of the schedule."""
        clock = clock or _Clock(self)
        self.sync = DiLoCo(manager, clock, [model], config, self.batches, self.seen, float8, frozen=frozen)
        self.parts = [
            StatePart("batches", StateScope.SHARED, self.seen.state_dict, self.seen.load_state_dict),
            *self.sync.parts(),
        ]
        manager.serve(StateTable(self.parts).select(StateScope.QUORUM))

    def note(self, outcome):
        self.outcomes.append(outcome)
        self.seen_then.append(self.seen.counts[self.rank])

    def outer_steps(self):
        """Take the outer steps that are due. Nothing applies their results to the clock."""
        for outcome in self.sync.outer_steps(lambda: GlobalRequest(steps_cut=self.sync.steps_cut)):
            self.note(outcome)

    def end_step(self, cut=False):
        self.sync.count_steps(1, trained=True)
        if cut:
            self.sync.cut_window()
        self.outer_steps()

    def join(self):
        """How an outer step ended that is taken now; the attempts before are in ``outcomes``, too."""
        self.sync._window.retries = True
        self.outer_steps()
        return self.outcomes[-1] if self.outcomes else None

    def restore_copy(self, other):
        """Load the outer state as from a copy that another replica has taken of itself."""
        StateTable(self.parts).load(StateScope.OWN_COPY, StateTable(other.parts).save(StateScope.OWN_COPY))

    def train(self, value):
        """Pretend that inner steps brought all parameters to a value."""
        fill(self.model, value)

    def values(self):
        return [parameter.unique().tolist() for parameter in self.model.parameters()]


def pseudo_gradient(fragment):
    values = torch.empty(fragment.state.numel)
    fragment.write_pseudo_gradient(values)
    return values


def fill(model, value):
    for parameter in model.parameters():
        parameter.detach().fill_(value)


def model(sizes=(1,), value=1.0, dtype=torch.float32):
    """Layers of the given numbers of weights, all of one value."""
    model = torch.nn.Sequential(*(torch.nn.Linear(size, 1, bias=False, dtype=dtype) for size in sizes))
    fill(model, value)
    return model


def replicas(count, sizes=(1,), dtype=torch.float32, **config):
    return [Replica(manager, model(sizes, dtype=dtype), **config) for manager in Peers(count).managers]


def load(replica, checkpoint):
    """Continue from what ``dcp.save({"sync": ...})`` has written."""
    table, keys = StateTable(replica.sync.parts()), dcp.FileSystemReader(checkpoint).read_metadata().state_dict_metadata
    state = table.template(keys, with_data_position=True)
    with torch.no_grad():
        dcp.load(state, checkpoint_id=checkpoint, no_dist=True)
    table.load(StateScope.CHECKPOINT, state)
