"""What a token of ``local_text`` costs one rank, beside TorchTitan's own dataloader: ``make bench-data``.

It needs TorchTitan 0.4 or 0.5, and downloads SmolLM2's tokenizer. A corpus consists of hard links to one file of
Python's sources, so it is read from the page cache. Each cell is a forked process that takes ``BATCHES`` batches after
its first. TorchTitan streams the files with ``datasets``, which needs a further package for ``.zst``. It has no reader
for a plain text as one document, or for tokens.
"""

from __future__ import annotations

import argparse
import gzip
import multiprocessing
import os
import random
import resource
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

import numpy
import psutil
import pyarrow
import pyarrow.parquet
import torch
from huggingface_hub import snapshot_download
from torchtitan.components import data as titan_data
from torchtitan.components.data.text_datasets import TextProcessor

from monarch_titan.data.file_ranges import standard_library
from monarch_titan.titan.text.tokenizer import TransformersTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.bench.common import Tables
from tests.support.data_files import jsonl, write_megatron

BATCHES, TOKENS = 160, 8192
IDS_FACTOR = 20
"""Token files take so many times the batches, which they give that much faster."""

RANKS = 8, 1024, 8192
SHAPES = {"64 files of 400 MB": (64, 40), "8,192 files of 10 MB": (8192, 1), "1,100 files of 50 MB": (1100, 5)}
"""The number of files, and how often each has the 10 MB of text."""

BUILDERS = {".jsonl": "json", ".jsonl.gz": "json", ".parquet": "parquet", ".arrow": "arrow"}
FORMATS = (*BUILDERS, ".jsonl.zst", ".txt", ".npy", ".bin")


class Cost(NamedTuple):
    speed: float
    """Tokens per CPU second."""
    bytes: float
    """Read for each token."""
    opens: float
    """For each batch."""
    first: float
    """CPU seconds until the first batch."""
    memory: int
    """Growth of the peak, in MB."""


def documents() -> list[str]:
    """Return 4,000 texts of about 2,500 characters."""
    text = "".join(Path(file).read_text("utf-8", "replace") for file in standard_library())
    dice = random.Random(0)
    starts = (dice.randrange(len(text) - 30_000) for _ in range(4000))
    return ["#" + text[start : start + min(30_000, 100 + int(dice.lognormvariate(7.4, 0.9)))] for start in starts]


def write(path: Path, ending: str, texts: list[str], ids: list[list[int]], repeats: int) -> None:
    table = pyarrow.concat_tables([pyarrow.table({"text": texts})] * repeats)
    if ending == ".parquet":
        pyarrow.parquet.write_table(table, path, row_group_size=1000)
    elif ending == ".arrow":
        with pyarrow.ipc.new_stream(path, table.schema) as writer:
            writer.write_table(table, max_chunksize=1000)
    elif ending == ".npy":
        numpy.save(path, numpy.tile(numpy.concatenate(ids).astype("uint16"), repeats))
    elif ending == ".bin":
        write_megatron(path, ids * repeats)
    else:
        content = "\n\n".join(texts).encode() if ending == ".txt" else jsonl(texts)
        if ending.endswith(".gz"):
            content = gzip.compress(content, 3)
        elif ending.endswith(".zst"):
            content = pyarrow.compress(content, "zstd", asbytes=True)
        path.write_bytes(content * repeats)


def titans_loader(folder: str, ending: str):
    files = {"data_files": sorted(map(str, Path(folder).iterdir()))}
    source = titan_data.HuggingFaceStreamingSource.Config(
        path=BUILDERS[ending], split="train", load_dataset_kwargs=files
    )
    texts = titan_data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    return titan_data.GrainDataLoader.Config(
        dataset=titan_data.ConcatThenSplitPackingConfig(dataset=texts), shuffle=False
    )


def measure(folder: str, ending: str, ranks: int, tokenizer_path: str, *, is_ours: bool) -> Cost:
    torch.set_num_threads(1)  # as in a rank
    process = psutil.Process()
    tokenizer = TransformersTokenizer(tokenizer_path=tokenizer_path)
    memory = process.memory_info().rss
    began = time.process_time()
    config = LocalTextDataLoader.Config(dataset_path=folder) if is_ours else titans_loader(folder, ending)
    sizes = {"max_context_length": TOKENS, "num_tokens_per_microbatch": TOKENS}
    batches = iter(config.build(dp_world_size=ranks, dp_rank=ranks * 5 // 7, tokenizer=tokenizer, **sizes))

    def take(count: int) -> tuple[float, int]:
        for _ in range(count):
            next(batches)
        return time.process_time(), process.io_counters().read_chars

    seconds, read = take(1)
    opened = []
    sys.addaudithook(lambda event, values: event == "open" and folder in str(values[0]) and opened.append(1))
    count = BATCHES * (IDS_FACTOR if ending in (".npy", ".bin") else 1)
    ended, all_read = take(count)
    growth = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - memory) // 10**6
    tokens = count * TOKENS
    return Cost(tokens / (ended - seconds), (all_read - read) / tokens, len(opened) / count, seconds - began, growth)


def in_fork(*arguments, **keywords) -> Cost:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(measure, *arguments, **keywords).result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("formats", nargs="*", default=FORMATS, metavar="ENDING")
    parser.add_argument("--peer", type=int, nargs="*", default=[8, 1024], help="the ranks at which TorchTitan's runs")
    parser.add_argument("--ranks", type=int, nargs="*", default=RANKS)
    given = parser.parse_args()
    tokenizer_path = snapshot_download("HuggingFaceTB/SmolLM2-135M", allow_patterns=["*.json"])
    texts = documents()
    tokenizer = TransformersTokenizer(tokenizer_path=tokenizer_path)
    ids = [tokenizer.encode(text, add_eos=True) for text in texts]
    tables = Tables(__spec__.name)
    columns = "tokens per CPU s", "times TorchTitan's", "bytes per token", "opens per batch", "first batch, s", "MB"
    tables.begin("format", "files", "1 rank of", *columns)
    for ending in given.formats:
        for shape, (count, repeats) in SHAPES.items():
            with tempfile.TemporaryDirectory() as folder:
                write(Path(folder, f"00000{ending}"), ending, texts, ids, repeats)
                for first in list(Path(folder).iterdir()):
                    for number in range(1, count):
                        os.link(first, first.with_name(f"{number:05}{first.name[5:]}"))
                for ranks in given.ranks:
                    own = in_fork(folder, ending, ranks, tokenizer_path, is_ours=True)
                    has_peer = ending in BUILDERS and ranks in given.peer
                    peer = in_fork(folder, ending, ranks, tokenizer_path, is_ours=False) if has_peer else None
                    ratio = "" if peer is None else round(own.speed / peer.speed, 2)
                    costs = round(own.bytes, 1), round(own.opens, 2), round(own.first, 1), own.memory
                    tables.row(ending, shape, ranks, int(round(own.speed, -3)), ratio, *costs)


if __name__ == "__main__":
    main()
