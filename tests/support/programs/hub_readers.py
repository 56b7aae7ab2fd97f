"""Processes that each stream a row of C4's two splits, as ranks do: ``python -m ... FOLDER RANKS``."""

import multiprocessing
import sys
from pathlib import Path

import datasets
import torch  # noqa: F401 (else datasets imports it in each process, which takes 300 MB)
from datasets.distributed import split_dataset_by_node

from monarch_titan.titan.hf.hub_requests import share_hub_requests


def read(folder, rank, ranks):
    share_hub_requests(folder, lambda text: print(text, flush=True))
    for split in ("train", "validation"):
        stream = datasets.load_dataset("allenai/c4", name="en", split=split, streaming=True)
        assert next(iter(split_dataset_by_node(stream, rank, ranks)))["text"].startswith("Some words")


if __name__ == "__main__":
    count = int(sys.argv[2])
    fork = multiprocessing.get_context("fork")
    readers = [fork.Process(target=read, args=(Path(sys.argv[1]), rank, count)) for rank in range(count)]
    for reader in readers:
        reader.start()
    for reader in readers:
        reader.join()
    sys.exit(any(reader.exitcode for reader in readers))
