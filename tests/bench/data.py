"""Startup time and memory of ``local_text`` by corpus size: ``make bench-data``. Takes 2 minutes and 2 GB of disk.

A large corpus consists of hard links to one generated file, so it is read from the page cache. Each row runs in a
forked process: the controller's check, the first sample of one of 8 shards, and the first sample after a resume at the
start of the last file.
"""

from __future__ import annotations

import gzip
import itertools
import json
import multiprocessing
import os
import random
import resource
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import psutil

from monarch_titan.data.reading.text_dataset import LocalTextDataset
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from tests.bench.common import Tables
from tests.support.data_files import check_files

SAMPLES, SEQ_LEN = 5000, 2048


def megabyte() -> bytes:
    """Return 500 lines of JSON, of 2,000 bytes each."""
    generator = random.Random(0)
    words = [generator.randbytes(3).hex() for _ in range(5000)]
    texts = (" ".join(generator.choices(words, k=284)) for _ in range(500))
    return "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()


def measure(folder: str) -> tuple[float, float, float, int]:
    """Return the seconds to check, to start and to resume, and the growth of peak memory in MB."""

    def dataset() -> LocalTextDataset:
        return LocalTextDataset(Corpus(folder), ByteTokenizer(), seq_len=SEQ_LEN, shard=7, num_shards=8, infinite=True)

    memory, begin = psutil.Process().memory_info().rss, time.monotonic()
    check_files(folder, "utf-8", [])
    checked = time.monotonic()
    data = dataset()
    state, samples = data.state_dict(), iter(data)
    next(samples)
    started = time.monotonic()
    assert sum(1 for _ in itertools.islice(samples, SAMPLES)) == SAMPLES
    growth = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - memory
    state["sources"][0]["file"] = len(os.listdir(folder)) - 1
    stopped = time.monotonic()
    data = dataset()
    data.load_state_dict(state)
    next(iter(data))
    return round(checked - begin, 2), round(started - checked, 2), round(time.monotonic() - stopped, 2), growth // 10**6


def main() -> None:
    tables, text = Tables(__spec__.name), megabyte()
    tables.begin("corpus", "check, s", "first sample, s", "resume, s", f"memory for {SAMPLES:,} samples, MB")

    def row(name: str, folder: str) -> None:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
            tables.row(name, *process.submit(measure, folder).result())

    for suffix, content in ((".jsonl", text), (".jsonl.gz", gzip.compress(text)), (".txt", text)):
        with tempfile.TemporaryDirectory() as folder:
            with (first := Path(folder, f"0{suffix}")).open("wb") as file:
                file.writelines(itertools.repeat(content, 2000))
            row(f"2 GB of text in one `{suffix}`", folder)
            for number in range(1, 10):
                Path(folder, f"{number}{suffix}").hardlink_to(first)
            row("20 GB: 10 hard links to it", folder)
    with tempfile.TemporaryDirectory() as folder:
        for number in range(100_000):
            Path(folder, f"{number}.txt").write_bytes(text[number : number + 2000])
        row("100,000 `.txt` files of 2 kB", folder)


if __name__ == "__main__":
    main()
