"""Data and checks for runs with outliers."""

from __future__ import annotations

import json

from monarch_titan.control.events import BatchesCleared, BatchesSkipped, OuterStep, OutlierFound, ReplicaFailed, Step


def outliers(run):
    return [(each.replica, each.step, each.action) for each in run.events(OutlierFound)]


def skips(run):
    return sorted((each.shard, each.first_batch, each.batches, each.reason) for each in run.events(BatchesSkipped))


def commits(run, replica):
    return [each for each in run.events(OuterStep) if each.committed and each.replica == replica]


def assert_left_out(run, step):
    """Replica 1 was an outlier at a step, spoiled nothing, and healed without a restart. Replica 0 took its batches."""
    assert run.finish() == 0, run.terminal()
    assert outliers(run) == [(1, step, "left out")], run.terminal()
    assert run.events(ReplicaFailed) == skips(run) == []
    losses = {(each.replica, each.step): each.loss for each in run.events(Step)}
    assert max(loss for (_, at), loss in losses.items() if at > step) < losses[0, 1] + 1
    assert [each.contributed for each in commits(run, 1) if each.step == step] == [False]
    assert [next(each.shard for each in commits(run, replica) if each.step > step) for replica in (0, 1)] == [1, 0]
    assert [(each.replica, each.shard) for each in run.events(BatchesCleared)] == [(0, 1)]
    assert run.verdict().healthy


def write_squares(folder, count):
    path = folder / "texts.jsonl"
    path.write_text(
        "".join(json.dumps({"text": f"{n} squared is {n * n}. " * (1 + n % 4)}) + "\n" for n in range(count))
    )
    return path
