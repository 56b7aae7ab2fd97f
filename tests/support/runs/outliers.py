"""Data and checks for runs with outliers."""

from __future__ import annotations

import json
import random

from monarch_titan.control.events import BatchesCleared, BatchesSkipped, OuterStep, OutlierFound, ReplicaFailed, Step

LETTERS = 31
"""With its begin token, each document fills one sample of 32 tokens."""


def write_documents(path, count, garbage=()):
    """Write documents that a model learns in a few steps, and random ones with the numbers in ``garbage``.

    Of two shards, each reads one half of the file.
    """
    dice = random.Random(0)
    wide = [chr(code) for code in range(35, 100) if chr(code) != "\\"]  # JSON escapes none, so all rows have one size
    letters = (wide if number in garbage else "ab" for number in range(count))
    rows = (json.dumps({"text": "".join(dice.choices(each, k=LETTERS))}) for each in letters)
    path.write_text("\n".join(rows) + "\n", encoding="utf-8")
    return f"dataloader.dataset_path={path}"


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
