"""One training of ``make bench-loss``: the product's outer steps, with all replicas in one process.

Replicas in separate processes would spend most of their time on overhead with a model this small.
"""

from __future__ import annotations

import copy
import dataclasses
import sysconfig
import time
from pathlib import Path

import torch
import transformers

from monarch_titan.options.sections import Float8Comm, OuterOptimizer
from tests.unit.test_diloco import Replica
from tests.unit.test_exchange import Peers

SEQUENCE, GLOBAL_BATCH, HELD_OUT = 64, 8, 512
"""Tokens in a sample, samples in a step of all replicas together, and samples of the validation."""
POINTS = 10
"""Validations in a training."""
TASKS = {
    "llama": (
        {"hidden_size": 192, "intermediate_size": 544, "num_hidden_layers": 2, "num_attention_heads": 4},
        (Path(sysconfig.get_path("stdlib")), "*.py"),
    ),
    "qwen3": (
        {"hidden_size": 160, "intermediate_size": 448, "num_hidden_layers": 3, "num_attention_heads": 5},
        (Path(torch.__file__).parent / "include", "torch/**/*.h"),
    ),
}
"""Architecture -> a shape of a million parameters, and its text. A token is a byte."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Variant:
    """The settings of a training. One replica is the same as averaging gradients in every step."""

    task: str = "llama"
    steps: int = 2000
    inner_lr: float = 5e-4
    """The best of 5e-4, 1e-3 and 2e-3 for averaging in every step."""
    replicas: int = 4
    sync_steps: int = 20
    lr: float = 0.7
    momentum: float = 0.9
    momentum_warmup: int = 0
    float8: bool = False
    fragments: int = 1
    delay: int = 0
    alpha: float = 0.0
    kill_every: int = 0
    """Windows between two failures, each of which loses a replica's whole window."""


class WarmedMomentum(torch.optim.SGD):
    """Nesterov SGD whose momentum rises linearly during the first ``warmup`` steps."""

    def __init__(self, parameters, lr, momentum, warmup):
        super().__init__(parameters, lr=lr, momentum=momentum, nesterov=True)
        self.warmup, self.steps = warmup, 0

    def step(self):
        self.steps += 1
        self.param_groups[0]["momentum"] = self.defaults["momentum"] * min(1, self.steps / self.warmup)
        super().step()


def samples(files, count, seed):
    """Return distinct samples of these files in a random order."""
    text = torch.frombuffer(bytearray(b"".join(file.read_bytes() for file in files)), dtype=torch.uint8)
    rows = text.unfold(0, SEQUENCE + 1, SEQUENCE)
    assert len(rows) >= count, "the text is too short to be read only once"
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))[:count]].long()


def loss_of(model, batch):
    logits = model(batch[:, :-1], use_cache=False).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())


def build_model(task, seed):
    shape, heads = TASKS[task][0], TASKS[task][0]["num_attention_heads"]
    config = transformers.AutoConfig.for_model(
        task, vocab_size=256, num_key_value_heads=heads, head_dim=shape["hidden_size"] // heads, **shape
    )
    torch.manual_seed(seed)
    return transformers.AutoModelForCausalLM.from_config(config)


def connect(variant, peers, models):
    """Give each model its ``OuterSync``."""
    outer = OuterOptimizer(lr=variant.lr, momentum=variant.momentum, nesterov=variant.momentum > 0)
    if variant.momentum_warmup:
        outer.optimizer = f"{__name__}.WarmedMomentum"
        outer.options = {"momentum": variant.momentum, "warmup": variant.momentum_warmup}
    options = {
        "sync_steps": variant.sync_steps,
        "float8": Float8Comm(between_replicas=variant.float8),
        "num_shards": variant.replicas,
        "outer_optimizer": outer,
        "num_fragments": variant.fragments,
        "fragment_sync_delay": variant.delay,
        "fragment_update_alpha": variant.alpha,
    }
    return [Replica(manager, model, **options) for manager, model in zip(peers.managers, models, strict=True)]


def train(variant, seed):
    """Return the validation loss by tokens, and one replica's CPU seconds in inner steps and bytes sent."""
    folder, pattern = TASKS[variant.task][1]
    files = sorted(folder.glob(pattern))
    held_out = samples(files[::8], HELD_OUT, 0)
    data = samples(sorted(set(files) - set(files[::8])), variant.steps * GLOBAL_BATCH, seed)
    models = [build_model(variant.task, seed) for _ in range(variant.replicas)]
    optimizers = [torch.optim.AdamW(m.parameters(), betas=(0.9, 0.95), weight_decay=0.1, fused=True) for m in models]
    peers = Peers(variant.replicas)
    replicas = connect(variant, peers, models) if variant.replicas > 1 else []
    losses, seconds = {}, 0.0
    for step, batch in enumerate(data.split(GLOBAL_BATCH), start=1):
        began, done = time.process_time(), step / variant.steps
        for model, optimizer, part in zip(models, optimizers, batch.chunk(variant.replicas), strict=True):
            # The rate rises during the first 5% of the steps, and falls to zero during the last 80%.
            optimizer.param_groups[0]["lr"] = variant.inner_lr * min(done / 0.05, 1, (1 - done) / 0.8)
            loss_of(model, part).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        seconds += time.process_time() - began
        if variant.kill_every and step % (period := variant.kill_every * variant.sync_steps) == variant.sync_steps:
            victim = step // period % variant.replicas
            optimizers[victim].load_state_dict(copy.deepcopy(optimizers[victim - 1].state_dict()))
            peers.managers[victim].heal_from = peers.managers[victim - 1]
        for replica in replicas:
            replica.at_end = step == variant.steps
        if replicas:
            peers.together([replica.sync.end_step for replica in replicas])
        if step % (variant.steps // POINTS) == 0:
            with torch.no_grad():
                loss = torch.stack([loss_of(models[0], part) for part in held_out.split(16)]).mean()
            losses[step * GLOBAL_BATCH * SEQUENCE] = loss.item()
    final = [torch.nn.utils.parameters_to_vector(model.parameters()) for model in models]
    assert all(torch.equal(final[0], other) for other in final), "the replicas differ"
    payload = sum(result.bytes for result in replicas[0].outcomes) if replicas else final[0].nbytes * variant.steps
    return {"losses": list(losses.items()), "seconds": seconds, "payload": payload}
