"""Files of token ids as blocks of documents: Megatron's ``.bin`` with ``.idx``, NumPy arrays and llm.c's files.

Ranges are read, not mapped, so resident memory does not grow and a failing file system raises OSError, not SIGBUS.
Positions in checkpoints depend on the sizes in this module.
"""

from __future__ import annotations

import bisect
import functools
import math
import os
import struct
from itertools import pairwise

import numpy

from monarch_titan.data.documents import TOKEN_BYTES, DataFile, Document, DocumentBlock, ReadOptions, UnusableDocument
from monarch_titan.data.file_handles import OpenFile
from monarch_titan.data.file_ranges import LLM_C_HEADER, LLM_C_TYPES, FileRange, first_bytes
from monarch_titan.data.formats.token_rows import unknown_id
from monarch_titan.errors import ConfigError

BLOCK_DOCUMENTS = 1024

PIECE = 2**16
"""Approximate tokens of the pieces into which a flat array is cut. Each piece goes to one shard."""

SHUFFLED_PIECE = 2**14
"""The same in a shuffled source, so that a small array is read at many places, too."""

WHOLE_ARRAY = 2**20
"""Tokens up to which a flat array is one piece."""

CHECKED_DOCUMENTS = 8

MIN_CHECKED_IDS = 16
"""The number of ids that the check of a file's dtype needs for a verdict."""
CHECKED_IDS = 2**16
"""The maximum number of ids that this check reads."""

MEGATRON_HEADER = struct.Struct("<9sQBQQ")
MEGATRON_MAGIC = b"MMIDIDX\0\0"
MEGATRON_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}


def _read(file: OpenFile, dtype: numpy.dtype | str, offset: int, count: int) -> numpy.ndarray:
    """Return ``count`` integers from a byte offset as int64."""
    return numpy.frombuffer(file.read(offset, count * numpy.dtype(dtype).itemsize), dtype).astype(numpy.int64)


def _are_halves(ids: numpy.ndarray, vocab_size: int | None) -> bool:
    """Return whether every second id looks like the upper half of a wider integer, and the others do not."""
    largest = (vocab_size or 2**18) >> 16
    lower = ids[::2]
    upper = ids[1::2]
    return len(ids) >= MIN_CHECKED_IDS and bool(upper.max() <= largest < numpy.median(lower[lower > 0].tolist() or [0]))


def _check_start(file: DataFile, options: ReadOptions) -> None:
    if file.blocks and (block := file.block(0)) is not None:
        for document in map(block.read, range(min(block.documents, CHECKED_DOCUMENTS))):
            if isinstance(document, UnusableDocument):
                raise options.error("hold ids of the tokenizer in hf_assets_path", document)


class MegatronTokens(DataFile):
    """A ``.bin`` file with its index, as ``megatron.core.datasets.indexed_dataset`` writes them.

    After its header, the index has the length of each sequence (int32), the byte offset of each sequence (int64), and
    the first sequence of each document followed by the number of sequences (int64).

    Raises ConfigError if the files are incomplete or do not belong together.
    """

    def __init__(self, path: str, index: str, options: ReadOptions) -> None:
        self._path = path
        self._ids = OpenFile(path)
        self._index = OpenFile(index)
        self._options = options
        header = self._index.read(0, MEGATRON_HEADER.size).ljust(MEGATRON_HEADER.size, b"\xff")
        magic, version, code, self._sequences, bounds = MEGATRON_HEADER.unpack(header)
        self._offsets_at = MEGATRON_HEADER.size + 4 * self._sequences
        self._bounds_at = self._offsets_at + 8 * self._sequences
        complete = os.path.getsize(index) >= self._bounds_at + 8 * bounds
        if (magic, version) != (MEGATRON_MAGIC, 1) or code not in MEGATRON_TYPES or not complete:
            raise options.error("hold a complete Megatron index of integers in every .idx file", repr(index))
        self._dtype = numpy.dtype(MEGATRON_TYPES[code])
        self._size = 0
        if self._sequences:
            (length,) = _read(self._index, "<i4", self._offsets_at - 4, 1).tolist()
            self._size = self._offset(self._sequences - 1) + length * self._dtype.itemsize
        if (size := os.path.getsize(path)) != self._size:
            raise options.error(
                "hold .bin files of the size in their index", f"{path!r} with {size} of {self._size} bytes"
            )
        # A writer that never ends a document leaves only sequences.
        self._grouped = bounds > 1
        self._documents = bounds - 1 if self._grouped else self._sequences
        self.blocks: int | None = -(-self._documents // BLOCK_DOCUMENTS)

    def _offset(self, sequence: int) -> int:
        if sequence == self._sequences:
            return self._size
        return self._number_at(self._offsets_at + 8 * sequence)

    def _number_at(self, offset: int) -> int:
        return int.from_bytes(self._index.read(offset, 8), "little", signed=True)

    def block(self, index: int, line: int | None = None) -> DocumentBlock:
        first = index * BLOCK_DOCUMENTS
        count = min(BLOCK_DOCUMENTS, self._documents - first)

        def sizes() -> list[int]:
            offsets = map(self._start_of, range(first, first + count + 1))
            return [max(0, end - start) // self._dtype.itemsize * TOKEN_BYTES for start, end in pairwise(offsets)]

        return DocumentBlock(
            count,
            lambda row: self._document(first + row),
            place=(self._share_before(index), self._share_before(index + 1)),
            sizes=sizes,
            where=lambda row: f"document {first + row}",
        )

    def blocks_between(self, low: float, high: float) -> range:
        blocks = range(self.blocks or 0)
        first = max(0, bisect.bisect_left(blocks, low, key=self._share_before) - 1)
        return blocks[first : bisect.bisect_right(blocks, high, key=self._share_before)]

    def _share_before(self, block: int) -> float:
        return self._start_of(min(block * BLOCK_DOCUMENTS, self._documents)) / max(1, self._size)

    def _start_of(self, document: int) -> int:
        """Return the byte offset of a document, which is within the file even if the index is damaged."""
        sequence = self._number_at(self._bounds_at + 8 * document) if self._grouped else document
        return min(max(0, self._offset(min(max(0, sequence), self._sequences))), self._size)

    def _document(self, number: int) -> Document:
        where = f"{self._path!r} document {number}"
        first = number
        last = number + 1
        if self._grouped:
            first, last = struct.unpack("<2q", self._index.read(self._bounds_at + 8 * number, 16))
        start, end = map(self._offset, (first, last)) if 0 <= first <= last <= self._sequences else (-1, -1)
        if not 0 <= start <= end <= self._size:
            return UnusableDocument(where, "has a damaged entry in the index")
        ids = _read(self._ids, self._dtype, start, (end - start) // self._dtype.itemsize)
        return unknown_id(ids, self._options, where) or [ids]

    def check(self) -> None:
        _check_start(self, self._options)


class TokenArray(DataFile):
    """A ``.npy`` file, a file of llm.c, or bare little-endian ids. A document ends at an EOS token or with a row.

    Raises ConfigError for other content.
    """

    def __init__(self, file: FileRange, options: ReadOptions) -> None:
        self._file = file
        self._path = file.path
        self._opened = OpenFile(file.path)
        self._options = options
        self._dtype, self._start, self._shape = self._layout()
        length = self._shape[0]
        if len(self._shape) == 2:
            self._pieces = length
        else:
            self._pieces = -(-length // PIECE) if length > WHOLE_ARRAY else min(length, 1)
        self.blocks: int | None = -(-self._pieces // BLOCK_DOCUMENTS)

    def _layout(self) -> tuple[numpy.dtype, int, tuple[int, ...]]:
        """Return the type of the ids, the byte offset of the first one, and the shape."""
        path = self._path
        options = self._options
        magic = numpy.lib.format.MAGIC_PREFIX
        if self._file.format == "llm.c":
            magic, version, tokens = LLM_C_HEADER.unpack(first_bytes(path, LLM_C_HEADER.size))
            dtype = numpy.dtype(LLM_C_TYPES[magic, version])
            if (size := LLM_C_HEADER.size + tokens * dtype.itemsize) != self._file.size:
                value = f"{path!r} with {self._file.size} of {size} bytes"
                raise options.error("hold .bin files of the size in their header", value)
            return dtype, LLM_C_HEADER.size, (tokens,)
        if first_bytes(path, len(magic)) != magic:
            if options.dtype is None:
                remedy = f'for bare ids, set {options.beside("dtype")} = "uint16" or "uint32"'
                raise options.error("hold token files with a NumPy header or an .idx file", f"{path!r}: {remedy}")
            dtype = numpy.dtype(options.dtype).newbyteorder("<")
            size = self._file.size
            if size % dtype.itemsize:
                raise options.error(f"hold whole {options.dtype} ids", f"{path!r} with {size} bytes")
            return dtype, 0, (size // dtype.itemsize,)
        try:
            array = numpy.lib.format.open_memmap(path, mode="r")
        except ValueError as error:
            raise options.error("hold complete arrays of integers", f"{path!r}: {str(error).rstrip('.')}") from error
        if array.dtype.kind not in "iu" or array.ndim not in (1, 2) or not array.flags.c_contiguous:
            rule = "hold integer arrays of one or two dimensions in C order"
            raise options.error(rule, f"{path!r} with {array.dtype} of shape {list(array.shape)}")
        flat = array.ndim == 1 or 1 in array.shape
        return array.dtype, array.offset, (array.size,) if flat else array.shape

    def block(self, index: int, line: int | None = None) -> DocumentBlock:
        first = index * BLOCK_DOCUMENTS
        count = min(BLOCK_DOCUMENTS, self._pieces - first)
        return DocumentBlock(
            count,
            lambda row: self.piece(first + row, PIECE if self.is_flat and self._pieces > 1 else None),
            place=(first / self._pieces, (first + count) / self._pieces),
            sizes=lambda: [self._shape[-1] * TOKEN_BYTES] * count,
            where=lambda row: f"row {first + row + 1}",
        )

    def blocks_between(self, low: float, high: float) -> range:
        first, last = (int(each * self._pieces) for each in (low, high))
        return range(self.blocks or 0)[max(0, first - 1) // BLOCK_DOCUMENTS : (last + 1) // BLOCK_DOCUMENTS + 1]

    @property
    def length(self) -> int:
        return math.prod(self._shape)

    def _ids(self, first: int, count: int) -> numpy.ndarray:
        return _read(self._opened, self._dtype, self._start + first * self._dtype.itemsize, count)

    def piece(self, number: int, size: int | None) -> Document:
        """Return the documents in a whole row or array, or in a piece of a flat array if that has a size."""
        if size is None:
            offset = number * self._shape[-1]
            ids = self._ids(offset, self._shape[-1])
        else:
            offset = number * size
            ids = self._ids(offset, min(2 * size, self._shape[0] - offset))
            # Neighbors share one token, so that a cut inside a long document loses no prediction.
            start = self._first_end(ids[:size]) if number else 0
            ids = ids[start : size + self._first_end(ids[size:]) + 1]
        ends = ((ids == self._options.eos_id).nonzero()[0] + 1).tolist() if self._options.eos_id is not None else []
        starts = [0, *(end - self._separator_precedes for end in ends)]
        documents = [ids[start:end] for start, end in zip(starts, [*ends, None], strict=True)]
        return unknown_id(ids, self._options, f"{self._path!r} after token {offset}") or documents

    @functools.cached_property
    def _separator_precedes(self) -> bool:
        """Whether the EOS token also begins the next document. llm.c writes it there, and cuts its files anywhere."""
        is_first = self._ids(0, 1).tolist() == [self._options.eos_id]
        return self._options.reads_separator and self.is_flat and (self._file.format == "llm.c" or is_first)

    def _first_end(self, ids: numpy.ndarray) -> int:
        """Return the index of the first EOS token, or 0 without one."""
        return int((ids == self._options.eos_id).argmax()) if len(ids) else 0

    def check(self) -> None:
        _check_start(self, self._options)

    @property
    def is_flat(self) -> bool:
        return len(self._shape) == 1

    def first_ids(self) -> numpy.ndarray:
        """Return the ids that the checks before a run look at."""
        return self._ids(0, min(CHECKED_IDS, self.length))

    def check_type(self) -> None:
        """Raise ConfigError if the ids look like parts of wider ones, or like a mask."""
        path = self._path
        options = self._options
        ids = self.first_ids()
        if not self._start and _are_halves(ids, options.vocab_size):
            wider = "uint32" if options.dtype == "uint16" and ids[2::4].any() else "int64"
            value = f"{options.dtype!r}, with which every second id of {path!r} is almost 0"
            raise ConfigError.must(options.beside("dtype"), f"be the type of the ids, probably {wider}", value)
        if len(ids) >= MIN_CHECKED_IDS and ids.max() <= 1 and ids.min() >= 0:
            raise options.error("hold token ids", f"{path!r} with only zeros and ones, like a mask")


class FlatChunks:
    """A flat array as one document, whose chunks are its pieces."""

    def __init__(self, array: TokenArray, options: ReadOptions) -> None:
        self._array = array
        self._piece = SHUFFLED_PIECE if options.rules.order == "shuffled" else PIECE
        self.chunk_size = self._piece * TOKEN_BYTES

    def count(self, present: int, limit: int) -> int:
        return min(limit, -(-self._array.length // self._piece))

    def read(self, index: int) -> Document:
        return self._array.piece(index, self._piece)

    def where(self, index: int) -> str:
        return f"token {index * self._piece}"
