"""The lengths of a source's documents: of all in a small source, and of a sample in a large one.

The sample is the same in every call. Its cost does not grow with the source.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
import random
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from monarch_titan.data.chat.chats import chat_tokenizer, label_chat
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import IGNORED, Document, DocumentBlock, LabelledIds, UnusableDocument, blocks_of
from monarch_titan.data.file_ranges import FileRange
from monarch_titan.data.reading.long_documents import Tokenizer, tokenize
from monarch_titan.data.reading.text_files import Corpus

TOKENIZED_BYTES = 2**21
"""Stored bytes of a source that are tokenized."""

READ_BYTES = 2**26
"""Stored bytes up to which the sample is drawn from all rows. A larger source is read at ``PLACES``."""

PLACES = 16


@dataclass(frozen=True, kw_only=True, slots=True)
class MeasuredDocument:
    """One document."""

    lengths: list[int]
    """The tokens of a text, or of each sequence of a chat."""
    answers: int
    """The tokens of a chat that count in the loss; 0 for a text."""
    weight: float
    """The number of documents that it stands for."""


def measure(corpus: Corpus, tokenizer: Tokenizer) -> Iterator[MeasuredDocument]:
    """Yield the usable documents of the sample, in their order. Raises ConfigError and OSError."""
    for document, weight in sample(corpus):
        lengths, answers = _lengths(document, corpus, tokenizer)
        if lengths:
            yield MeasuredDocument(lengths=lengths, answers=answers, weight=weight)


def sample(corpus: Corpus) -> Iterator[tuple[Document, float]]:
    """Yield documents from all over a source, each with the number that it stands for."""
    parts = list(_parts(corpus))
    chance = random.Random(0)
    for weight, size, blocks in parts:
        share = TOKENIZED_BYTES / len(parts) / max(1, size)
        count = 0
        drawn = []
        for block in blocks:
            rows = (row for row in range(block.documents) if chance.random() < share or not count + row)
            drawn += [block.read(row) for row in rows]
            count += block.documents
        for document in drawn:
            yield document, weight * count / len(drawn)


def some_rows(corpus: Corpus, count: int) -> list[Document]:
    """Return about ``count`` documents from all over a source, or all of a smaller one, in a random order."""
    total = sum(file.size for file in corpus.files)
    chance = random.Random(0)
    documents = []
    for weight, size, blocks in _parts(corpus):
        wanted = round(count * weight * size / total)
        kept: dict[float, Document] = {}  # the rows with the lowest lots so far, so that only one block is in memory
        room = READ_BYTES * weight * size / total
        for block in blocks:
            lots = {chance.random(): row for row in range(block.documents)}
            lowest = heapq.nsmallest(wanted, [*kept, *lots])
            kept = {lot: kept[lot] if lot in kept else block.read(lots[lot]) for lot in lowest}
            if (room := room - block.memory) < 0:
                break
        documents += kept.values()
    chance.shuffle(documents)
    return documents


def sequences_in(documents: Iterable[MeasuredDocument], length: int) -> float:
    """Return the number of sequences that the documents fill. A text is cut anywhere, but a chat never."""
    tokens = 0.0
    free = 0
    for document in documents:
        if not document.answers:
            tokens += document.weight * sum(document.lengths)
        elif max(document.lengths) <= length:
            for each in document.lengths:
                padding, free = (free, length) if each > free else (0, free)
                tokens += document.weight * (padding + each)
                free -= each
    return tokens / length


def _parts(corpus: Corpus) -> Iterator[tuple[float, float, Iterable[DocumentBlock]]]:
    """Yield parts of a source: how many like it there are, its stored bytes, and its blocks."""
    ends = list(itertools.accumulate(file.size for file in corpus.files))
    has_texts = any(file.format == "text" for file in corpus.files)  # a few of them may be most of the source
    if ends[-1] <= (TOKENIZED_BYTES if has_texts else READ_BYTES):
        yield 1, ends[-1], (block for file in corpus.files for block in blocks_of(corpus.open(file)))
        return
    spacing = ends[-1] / PLACES
    places = Counter[tuple[FileRange, int | None, float]]()
    for offset in ((number + 0.5) * spacing for number in range(PLACES)):
        index = bisect.bisect(ends, offset)
        file = corpus.files[index]
        if file.is_whole_text:
            size = min(file.size, TOKENIZED_BYTES // PLACES)
            places[FileRange(file.path, size, file.format, file.start), None, size] += 1
        elif total := corpus.open(file).blocks:
            places[file, int(total * (1 - (ends[index] - offset) / file.size)), file.size / total] += 1
        else:  # a stream is read from its start, and an Arrow file cannot be cut
            size = file.size if file.format == "arrow" else min(file.size, READ_BYTES // PLACES)
            places[FileRange(file.path, size, file.format, file.start), None, size] += 1
    for (file, number, size), count in places.items():
        opened = corpus.open(file)
        blocks = blocks_of(opened) if number is None else filter(None, map(opened.block, [number]))
        yield count * spacing / size, size, blocks


def _lengths(document: Document, corpus: Corpus, tokenizer: Tokenizer) -> tuple[list[int], int]:
    """Return ``MeasuredDocument.lengths`` and ``MeasuredDocument.answers``."""
    if isinstance(document, str):
        return [len(tokenize(lambda text: tokenizer.encode(text, add_bos=True, add_eos=True), document)) - 1], 0
    if isinstance(document, list):
        return [sum(max(0, len(ids) - 1) for ids in document)], 0
    if isinstance(document, LabelledIds):
        return [len(document.inputs)], int((document.labels != IGNORED).sum())
    lengths = []
    answers = done = 0
    while isinstance(document, ChatRow) and corpus.options.chats and done < len(document.messages):
        sequence = label_chat(document, chat_tokenizer(tokenizer, corpus.options), sys.maxsize, done)
        if isinstance(sequence, UnusableDocument):
            break
        lengths.append(len(sequence.inputs))
        answers += int((sequence.labels != IGNORED).sum())
        done = sequence.done
    return lengths, answers
