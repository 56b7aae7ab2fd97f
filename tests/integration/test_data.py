"""Mixtures and data that ends, with real processes. Every sample is one document that names its source and number."""

from __future__ import annotations

import gzip
import json
import os
import signal
import sys
from collections import Counter
from itertools import islice
from pathlib import Path

import numpy
import pytest

from monarch_titan.control.events import (
    OuterStep,
    ReplicaFailed,
    ReplicaState,
    Resumed,
    Step,
)
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from tests.support.runs.harness import TrainingRun, kill
from tests.support.runs.scaling import scale
from tests.support.runs.warm import warmed
from tests.support.text_loaders import loader

pytestmark = pytest.mark.integration

SEQ_LEN, BATCH = 32, 4
PAIR = ("monarch.num_replicas=2", "fault_tolerance.sync_steps=5")


def documents(name: str, numbers: range) -> list[str]:
    return [f"{name} {number}".ljust(SEQ_LEN - 1, ".") for number in numbers]


def jsonl(texts: list[str]) -> bytes:
    return "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()


def trained(run: TrainingRun, shard: int) -> list[str]:
    """Return the samples of a shard's committed batches. A reader that restarts replaces the batches from there on."""
    batches: list[str] = []
    for life in filter(None, run.samples(shard)):
        batches[batches.index(life[0]) if life[0] in batches else len(batches) :] = life
    committed = max(event.seen_batches[shard] for event in run.events(OuterStep))
    assert len(batches) >= committed, "a batch was counted twice"
    digits = "".join(batches[:committed])
    ids = [int(digits[start : start + 3], 16) for start in range(0, len(digits), 3)]
    return [ByteTokenizer().decode(ids[start : start + SEQ_LEN]) for start in range(0, len(ids), SEQ_LEN)]


def wait_for_window(run: TrainingRun, replica: int, after: float = 0.0) -> None:
    run.wait_for(OuterStep, lambda e: e.replica == replica and e.committed and e.contributed and e.time > after)


def test_mixture_keeps_its_shares_through_a_kill_a_scale_and_a_resume(tmp_path: Path) -> None:
    texts = {name: documents(name, range(60_000)) for name in "abc"}
    (tmp_path / "a.jsonl").write_bytes(jsonl(texts["a"]))
    (tmp_path / "b.jsonl.gz").write_bytes(gzip.compress(jsonl(texts["b"]), 1))
    numpy.save(tmp_path / "c.npy", numpy.array([ByteTokenizer().encode(text) for text in texts["c"]], "uint16"))
    options = [*PAIR, "monarch.max_replicas=3", f"training.local_batch_size={BATCH}", "lr_scheduler.total_steps=9000"]
    options += ["data.sources=[{path:a.jsonl,weight:70},{path:b.jsonl.gz,weight:20},{path:c.npy,weight:10}]"]
    with TrainingRun(tmp_path, *options, "training.steps=5000", "dataloader.batch_seconds=0.1") as run:
        run.wait_for_step(1, 12)
        kill(*run.started(1).pids.values())
        wait_for_window(run, 1, after=run.wait_for(ReplicaFailed).time + 1)
        assert scale(run, 3).startswith("0: ")
        wait_for_window(run, 2)
        os.kill(run.process.pid, signal.SIGINT)
        assert run.finish() == 130, run.terminal()
    stopped = max(event.step for event in run.events(OuterStep))
    with TrainingRun(tmp_path, *options, f"training.steps={stopped + 90}") as run:
        assert run.finish() == 0, run.terminal()
    assert [event.step for event in run.events(Resumed)] == [stopped]
    assert run.verdict().healthy, run.verdict()
    counts: Counter[str] = Counter()
    for shard in range(3):
        samples = trained(run, shard)
        for name, file in zip(texts, ("a.jsonl", "b.jsonl.gz", "c.npy"), strict=True):
            own = [sample for sample in samples if sample[0] == name]
            alone = loader(str(tmp_path / file), seq_len=SEQ_LEN, dp_rank=shard, dp_world_size=3)
            assert own == [ByteTokenizer().decode(labels[0].tolist()) for _, labels in islice(alone, len(own))]
            counts[name] += len(own)
    print(f"samples by source: {dict(counts)}")
    assert [counts[name] / counts.total() for name in "abc"] == pytest.approx([0.7, 0.2, 0.1], abs=0.01)


def write_uneven(file: Path, lengths: list[int]) -> None:
    """Write a file that gives each shard a number of documents, padded with empty ones."""
    shards = [documents(f"{file.stem}{shard}", range(length)) for shard, length in enumerate(lengths)]
    blank = [" " * (SEQ_LEN - 1)] * max(lengths)
    file.write_bytes(jsonl([text for texts in shards for text in (texts + blank)[: len(blank)]]))


def test_replica_without_data_keeps_applying_the_gradients_of_its_peer(tmp_path: Path) -> None:
    """Each replica has two ranks and accumulates two batches. Its shard ends with its longer rank."""
    write_uneven(tmp_path / "a.jsonl", [9, 5, 12, 14])
    options = [*PAIR, "monarch.procs_per_host=2", "training.global_batch_size=4", "dataloader.dataset_path=a.jsonl"]
    with TrainingRun(tmp_path, *options, "fault_tolerance.semi_sync_method=none", "dataloader.infinite=false") as run:
        assert run.finish() == 0, run.terminal()
    assert run.events(OuterStep)[-1].seen_batches == [10, 14] and run.verdict().healthy
    assert run.events(ReplicaFailed) == []
    assert Counter(event.replica for event in run.events(Step)) == {0: 5, 1: 7}
    assert len({event.global_parameters for event in run.events(ReplicaState) if event.rank == 0}) == 7


def test_corpus_that_grows_during_a_run_is_trained_once_through_a_kill_and_a_stop(tmp_path: Path) -> None:
    """The data is the folder that the run works in, and the new files sort before the old one."""
    old, added, appended = (documents(name, range(count)) for name, count in (("m", 400), ("a", 40), ("n", 20)))
    (tmp_path / "data").mkdir()
    (file := tmp_path / "data/m.jsonl").write_bytes(jsonl(old))
    options = [*PAIR, "dataloader.dataset_path=data", "dataloader.infinite=false", "training.steps=9000"]
    with TrainingRun(tmp_path, *options, "dataloader.batch_seconds=0.1") as run:
        run.wait_for_step(1, 7)
        (tmp_path / "data/a.jsonl").write_bytes(jsonl(added))
        (tmp_path / "data/README.md").write_text("A card")
        with file.open("ab") as opened:
            opened.write(jsonl(appended))
        kill(*run.started(1).pids.values())
        wait_for_window(run, 1, after=run.wait_for(ReplicaFailed).time + 1)
        os.kill(run.process.pid, signal.SIGTERM)
        assert run.finish() == 128 + signal.SIGTERM, run.terminal()
    assert len(run.events(ReplicaFailed)) == 1
    with TrainingRun(tmp_path, *options) as run:
        assert run.finish() == 0, run.terminal()
        assert "reads 2 .jsonl files (20.2 kB), 2 files new or longer (2.6 kB); ignores 1 file" in run.terminal()
    assert sorted(trained(run, 0) + trained(run, 1)) == sorted(old + added + appended)


@pytest.mark.parametrize("method", ["diloco", "none"])
def test_replicas_train_until_the_longer_shard_ends(tmp_path, method):
    (tmp_path / "texts").mkdir()
    for name, steps in (("a", 1), ("b", 6)):
        (tmp_path / "texts" / f"{name}.txt").write_text(name * (steps * 32 - 5))
    options = [
        "data.sources=[{path:texts}]",
        "dataloader.infinite=false",
        "monarch.num_replicas=2",
        "training.steps=99",
    ]
    options += [f"fault_tolerance.semi_sync_method={method}", "fault_tolerance.sync_steps=4"]
    with TrainingRun(tmp_path, *options) as run:
        assert run.finish() == 0, run.terminal()
    assert run.events(ReplicaFailed) == []
    last = run.events(OuterStep)[-1]
    assert (last.seen_batches, last.step) == ([1, 6], {"diloco": 8, "none": 7}[method])
    assert sum(event.tokens for event in run.events(Step)) == 7 * 32 - 2 * 4  # without the padding
    assert f"All data is trained. Saved at step {last.step}" in run.terminal()


def test_torchrun_trains_until_the_data_of_its_last_rank_ends(tmp_path):
    (tmp_path / "job.toml").write_text("checkpoint.enable = true\ntraining = { seq_len = 32, local_batch_size = 1 }\n")
    (tmp_path / "texts.jsonl").write_bytes(jsonl(["x" * 5, "y" * (3 * 32 + 5)]))
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--no-python"]
    command += warmed([sys.executable, "-m", "monarch_titan", "train", "job.toml", "dump_folder=run"])
    command += ["torchtitan.module=tests.support.runs.words", "torchtitan.config=llama3"]
    command += ["dataloader.dataset_path=texts.jsonl"]
    with TrainingRun(tmp_path, command=command) as run:
        assert run.finish() == 0, run.terminal()
    assert [path.name for path in run.folder.glob("checkpoint/**/step-*")] == ["step-4"]
    assert run.events() == []
