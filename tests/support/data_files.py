"""The controller's listing of data, and the reading of what it lists, without a whole configuration."""

import functools
import json
import struct
from itertools import accumulate, islice

import numpy
import pyarrow as pa
import pyarrow.parquet as pq

from monarch_titan.data.documents import ReadOptions
from monarch_titan.data.inventory import take_inventory
from monarch_titan.data.reading.row_check import require_usable
from monarch_titan.data.selection.manifest import write_manifest
from monarch_titan.data.sources import configured, new_rules
from monarch_titan.stored.data import upgraded_manifest
from monarch_titan.titan.byte_tokenizer import ByteTokenizer
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support.text_loaders import build

SEQ_LEN = 6
"""A sample is one document of ``numbered``."""


def check_files(path, encoding="utf-8", sources=(), before=(), fingerprints=(), seed=None, text_field=None, **options):
    """List and check as a start does. Without a seed, new sources keep the order of their files."""
    options = ReadOptions(encoding=encoding, field=text_field, **{"rules": new_rules(seed, len(sources))} | options)
    sources = configured(path and str(path), sources, options)
    check_rows = functools.partial(require_usable, tokenizer=ByteTokenizer, seq_len=SEQ_LEN)
    return take_inventory(sources, upgraded_manifest(before, fingerprints, sources), check_rows=check_rows)


def numbered(name, numbers):
    return [f"{name}{number:04}" for number in numbers]


def parquet(documents, field="text", **options):
    pq.write_table(pa.table({field: documents}), sink := pa.BufferOutputStream(), **options)
    return sink.getvalue().to_pybytes()


def jsonl(documents, field="text"):
    return "".join(json.dumps({field: text}) + "\n" for text in documents).encode()


def write(folder, files):
    """Write name -> text or bytes below a folder, and return the folder."""
    for name, content in files.items():
        (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return folder


def write_megatron(prefix, documents, dtype="uint16"):
    """Write each document as two sequences, as preprocessing with ``--split-sentences`` does."""
    sequences = [numpy.array(part, dtype) for ids in documents for part in (ids[:2], ids[2:])]
    count, code = len(sequences), {"uint16": 8, "int32": 4}[dtype]
    offsets = list(accumulate((each.nbytes for each in sequences[:-1]), initial=0))
    bounds = range(0, count + 1, 2)
    layout = f"<QBQQ{count}i{count}q{len(bounds)}q"
    index = struct.pack(layout, 1, code, count, len(bounds), *map(len, sequences), *offsets, *bounds)
    prefix.with_suffix(".idx").write_bytes(b"MMIDIDX\0\0" + index)
    prefix.with_suffix(".bin").write_bytes(b"".join(each.tobytes() for each in sequences))


class Start:
    """One start of a run: the controller's listing, and the loaders of its shards."""

    def __init__(self, run, path=None, sources=(), before=None, shards=1, fingerprints=(), seed=None, **options):
        listing = {name: options[name] for name in ("dtype", "text_field") if name in options} | {"seed": seed}
        manifest = before.inventory.manifest if before and not fingerprints else ()
        self.inventory = check_files(path, "utf-8", sources, manifest, fingerprints, run_folder=str(run), **listing)
        run.mkdir(exist_ok=True)
        stored = str(write_manifest(run, self.inventory.manifest))
        options = {"infinite": False, "dataset_path": path and str(path), "sources": [*sources], **options}
        sizes = {"dp_world_size": shards, "seq_len": SEQ_LEN, "local_batch_size": 1}
        config = LocalTextDataLoader.Config(_manifest=stored, **options)
        self.loaders = [build(config, dp_rank=shard, **sizes) for shard in range(shards)]
        for loader, earlier in zip(self.loaders, before.loaders if before else (), strict=False):
            loader.load_state_dict(earlier.state_dict())

    def read(self, count=None):
        """Return the next documents of each shard, one shard after the other."""
        batches = (batch for loader in self.loaders for batch in islice(loader, count))
        return [ByteTokenizer().decode(labels[0].tolist()) for _, labels in batches]
