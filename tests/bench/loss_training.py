"""One training of ``make bench-loss``: the product's outer steps, with all replicas in one process.

Replicas in separate processes would spend most of their time on overhead with a model this small.
"""

from __future__ import annotations

import copy
import dataclasses
import itertools

import torch

from monarch_titan.options.sections import FaultTolerance, Float8Comm, OuterOptimizer
from monarch_titan.rank.missed_steps import MissedSteps, WindowWork
from monarch_titan.titan.stepping.muon import ARGUMENTS
from tests.bench.loss_muon import Muon, matrices
from tests.bench.loss_tasks import SEQUENCE, TASKS
from tests.support.float8_exchange import Peers
from tests.support.outer_steps import Replica

DEFAULT = FaultTolerance()
POINTS = 10
"""Validations in a training."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Variant:
    """The settings of a training. One replica is the same as averaging gradients in every step."""

    task: str
    inner_lr: float
    steps: int = 2000
    batch: int = 32
    """Samples in a step of all replicas together."""
    replicas: int = 4
    sync_steps: int = DEFAULT.sync_steps
    lr: float = DEFAULT.outer_optimizer.lr
    momentum: float = DEFAULT.outer_optimizer.momentum
    ramp: bool = DEFAULT.outer_optimizer.ramp_momentum
    float8: bool = False
    fragments: int = 1
    delay: int = 0
    alpha: float = 0.0
    kill_every: int = 0
    """Windows between two failures, each of which loses a replica's whole window and its tokens."""
    away: float = 0.0
    """Share of the planned steps, in the middle of the run, for which the last replica is away."""
    make_up: bool = False
    """Whether the run makes up for the steps that ``kill_every`` and ``away`` cost."""
    orthogonalize: bool = False
    gain: float = DEFAULT.outer_optimizer.orthogonal_gain

    muon: bool = False
    muon_momentum: float = ARGUMENTS["momentum"]
    split_qkv: bool = False
    """Whether Muon takes query, key and value as three matrices."""
    slow: float = 1.0
    """Share of each window that the last replica trains before it is cut short. Its other batches are not needed."""

    def synchronous(self):
        """Return the variant that averages gradients in every step, on the same tokens and at its tuned rate."""
        rate = TASKS[self.task].inner_lr
        return Variant(task=self.task, inner_lr=rate, steps=self.steps, batch=self.batch, replicas=1)


def loss_of(model, batch):
    logits = model(batch[:, :-1], use_cache=False).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())


def connect(variant, models):
    """Give each model its ``DiLoCo``."""
    outer = OuterOptimizer(
        lr=variant.lr,
        momentum=variant.momentum,
        nesterov=variant.momentum > 0,
        orthogonalize=variant.orthogonalize,
        orthogonal_gain=variant.gain,
    )
    options = {
        "sync_steps": variant.sync_steps,
        "float8": Float8Comm(between_replicas=variant.float8, min_numel=0),
        "num_shards": variant.replicas,
        "outer_optimizer": outer,
        "ramp": variant.ramp,
        "num_fragments": variant.fragments,
        "fragment_sync_delay": variant.delay,
        "fragment_update_alpha": variant.alpha,
    }
    managers = Peers(variant.replicas).managers
    return [Replica(manager, model, **options) for manager, model in zip(managers, models, strict=True)]


def kill(victim, replicas, optimizers):
    """Replace a replica's state with a peer's, as healing in the next quorum does."""
    replicas[victim].model.load_state_dict(replicas[victim - 1].model.state_dict())
    for own, peers in zip(optimizers[victim], optimizers[victim - 1], strict=True):
        own.load_state_dict(copy.deepcopy(peers.state_dict()))
    replicas[victim].manager.heal_from = replicas[victim - 1].manager


def inner_optimizers(variant, model):
    fused = matrices(model, variant.split_qkv) if variant.muon else []
    rest = [parameter for parameter in model.parameters() if not any(parameter is p for parts in fused for p in parts)]
    adamw = torch.optim.AdamW(rest, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    return [adamw, Muon(fused, momentum=variant.muon_momentum, weight_decay=0.1)] if fused else [adamw]


def inner_step(model, optimizers, loss, rate):
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            group["lr"] = rate
        optimizer.step()
        optimizer.zero_grad()


def go_back(missed, trained, step, variant, replicas):
    """Count a window with each replica's ``trained`` steps, and return the step after which the run continues."""
    window = WindowWork(step, sum(trained), planned=len(trained), with_data=len(trained))
    missed.count(window, is_last=step == variant.steps)
    missed.repeat(steps := min(missed.due(variant.sync_steps, variant.steps - step), variant.sync_steps))
    for replica in replicas:
        replica.progress = step - steps, variant.steps
        replica.sync.begin_window()
    return step - steps


def train(variant, seed, training_loss=loss_of):
    """Return the validation loss by tokens, and the payload of one replica's exchanges, see ``PendingSum.bytes``."""
    task = TASKS[variant.task]
    data, held_out = task.data(variant.steps * variant.batch, seed)
    models = [task.model(seed) for _ in range(variant.replicas)]
    optimizers = [inner_optimizers(variant, model) for model in models]
    replicas = connect(variant, models) if variant.replicas > 1 else []
    losses, period = {}, variant.kill_every * variant.sync_steps
    parts = itertools.cycle(data.split(variant.batch // variant.replicas))
    missed, window = MissedSteps(), [[] for _ in models]
    step = taken = 0
    while step < variant.steps:
        step += 1
        taken += 1
        done = step / variant.steps
        # The rate rises during the first 5% of the steps, and falls to zero during the last 80%.
        rate = variant.inner_lr * min(done / 0.05, 1, (1 - done) / 0.8)
        cut = models[-1] if (step - 1) % variant.sync_steps >= variant.slow * variant.sync_steps else None
        began = (taken - 1) // variant.sync_steps * variant.sync_steps
        if abs(began / variant.steps - 0.5) < variant.away / 2:
            cut = models[-1]
        for model, own, trained in zip(models, optimizers, window, strict=True):
            if model is not cut:
                trained.append(next(parts))
                inner_step(model, own, training_loss(model, trained[-1]), rate)
            elif not variant.make_up:
                next(parts)
        for replica in replicas:
            replica.at_end, replica.progress = step == variant.steps, (step, variant.steps)
            replica.sync.count_steps(1, trained=replica.model is not cut)
        if period and (taken + variant.delay) % period == variant.kill_every // 2 * variant.sync_steps:
            kill(victim := taken // period % variant.replicas, replicas, optimizers)
            parts = itertools.chain(window[victim], parts) if variant.make_up else parts
            window[victim] = []
        if replicas and (replicas[0].at_end or replicas[0].sync._window.steps_to_quorum <= 0):
            replicas[0].manager.peers.together([replica.outer_steps for replica in replicas])
            if variant.make_up:
                step = go_back(missed, [*map(len, window)], step, variant, replicas)
            window = [[] for _ in models]
        if step % (variant.steps // POINTS) == 0:
            with torch.no_grad():
                loss = torch.stack([loss_of(models[0], part) for part in held_out.split(16)]).mean()
            losses[step * variant.batch * SEQUENCE] = loss.item()
    final = [torch.nn.utils.parameters_to_vector(model.parameters()) for model in models]
    assert all(torch.equal(final[0], other) for other in final), "the replicas differ"
    payload = sum(result.bytes for result in replicas[0].outcomes) if replicas else final[0].nbytes * variant.steps
    return {"losses": list(losses.items()), "payload": payload}
