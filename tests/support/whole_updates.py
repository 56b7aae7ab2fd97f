"""The orthogonalized pseudo-gradient in plain torch, on whole tensors."""

import math
import re

import torch

from tests.bench.loss_muon import orthogonal
from tests.support.in_trainers.whole_weights import CALLBACK

ON = "fault_tolerance.outer_optimizer.orthogonalize=true"
ONE_OUTER_STEP = (
    *(ON, "fault_tolerance.outer_optimizer.momentum=0", "fault_tolerance.enable=true", "fault_tolerance.sync_steps=2"),
    *("training.steps=2", "lr_scheduler.total_steps=100", "lr_scheduler.warmup_steps=1", "monarch.num_replicas=1"),
    *(f"monarch.callbacks=[{CALLBACK}]", "monarch.recovery.max_failures=1"),
)
"""The overrides of a run for ``assert_is_plain_torch``."""


def equalized(update, gain=2.5):
    """Return the result for a matrix, or for each matrix of a stack."""
    if update.ndim > 2:
        return torch.stack([equalized(each, gain) for each in update])
    if not update.any():
        return update
    direction = orthogonal(update)
    flat = gain * direction * float((direction * update).sum() / direction.square().sum())
    return flat + max(0, 1 - share_kept(flat, update)) * update


def share_kept(result, update):
    return float((result.double() * update).sum() / update.double().square().sum())


def equalized_qkv(update, heads_per_kv, head_dim):
    """Return the result for a fused weight, in which each group has its query heads, a key head and a value head."""
    place = torch.arange(len(update)) // head_dim % (heads_per_kv + 2)
    result = torch.full_like(update, math.nan)
    for rows in (place < heads_per_kv, place == heads_per_kv, place == heads_per_kv + 1):
        result[rows] = equalized(update[rows])
    return result


def assert_is_plain_torch(run, ranks, tolerance):
    """Compare each parameter's outer step, as each rank has gathered it, relative to the norm of that step."""
    assert run.finish() == 0, run.terminal()
    for rank in range(ranks):
        start, trained, result, heads = torch.load(run.folder / f"replica_0/whole_{rank}.pt")
        matrices = [name for name in start if name.startswith("layers.") and not re.search("norm|router", name)]
        assert len(matrices) >= 4
        for name, before in start.items():
            update = before - trained[name]
            if name in matrices:
                update = equalized_qkv(update, *heads[0]) if "wqkv" in name else equalized(update)
            step = 0.7 * update
            assert step.any(), name
            assert (before - step - result[name]).norm() / step.norm() < tolerance, name
