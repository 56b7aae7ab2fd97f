"""Estimates how much of a source is broken. A reader has neighboring documents, so its own say little about that."""

from __future__ import annotations

import bisect
import functools
import itertools
from collections import defaultdict
from collections.abc import Iterator

from monarch_titan.data.documents import UnusableDocument, blocks_of
from monarch_titan.data.file_ranges import FileRange
from monarch_titan.data.reading.text_files import Corpus

PLACES = 100


def broken_share(corpus: Corpus) -> float:
    """Return the share of broken documents at evenly spread places. Raises ConfigError and OSError."""
    ends = list(itertools.accumulate(file.size for file in corpus.files))
    places: dict[FileRange, list[float]] = defaultdict(list)
    for offset in ((number + 0.5) * ends[-1] / PLACES for number in range(PLACES)):
        index = bisect.bisect(ends, offset)
        places[corpus.files[index]].append(1 - (ends[index] - offset) / corpus.files[index].size)
    documents = (each for file, shares in places.items() for each in _documents_at(corpus, file, shares))
    return sum(isinstance(each, UnusableDocument) and each.broken for each in documents) / PLACES


def _documents_at(corpus: Corpus, file: FileRange, shares: list[float]) -> Iterator[object]:
    opened = corpus.open(file)
    first = list(itertools.islice(blocks_of(opened), len(shares))) if opened.blocks is None else []  # of a stream
    count = opened.blocks or len(first)
    block_at = first.__getitem__ if first else functools.lru_cache(1)(opened.block)
    for share in shares if count else ():
        index, within = divmod(share * count, 1)
        if (block := block_at(int(index))) is not None and block.documents:
            yield block.read(int(within * block.documents))
