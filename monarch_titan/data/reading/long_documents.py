"""Tokenize a long document in pieces. A tokenizer needs about 150 bytes of memory for each byte of its input.

Each piece is tokenized behind the end of the text before it, whose ids are then removed. If these ids are the same with
and without the piece, no token crosses the cut, and the result is that of tokenizing the whole document.

A run of more than 8,000 digits or equal characters, or any run with a Unigram tokenizer, may be grouped differently
after a cut between ranks. The text stays the same.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy

from monarch_titan.data.documents import (
    CHUNK,
    CONTEXT,
    LONGEST_RUN,
    TOKEN_BYTES,
    WORD_END,
    Document,
    DocumentChunks,
    MendedText,
    TextChunk,
)

PIECE = 2**18
"""Characters of a piece."""

PIECE_SEARCH = 2**14
CHUNK_SEARCH = 2**9
"""Characters after the end of a piece or of a chunk among which the cut is made."""

LAST_WORD_END = re.compile(r".*(?<=\w)(?=\W)", re.DOTALL)

TRIED_WORDS = 16
TRIED_CHARACTERS = 128
"""Cuts to try, in this order. If a token crosses all of them, the last one is taken."""

Encode = Callable[[str], list[int]]
"""Returns the ids of a text, with the tokens that begin and end a document."""


class Tokenizer(Protocol):
    """The part of TorchTitan's tokenizers that the dataset uses."""

    def encode(self, text: str, /, *, add_bos: bool, add_eos: bool) -> list[int]: ...


class DocumentEncoder:
    """Gives a text the tokens that begin and end a document. With ``adds_once``, only those that it lacks."""

    def __init__(self, tokenizer: Tokenizer, *, adds_once: bool) -> None:
        self._tokenizer = tokenizer
        self._bos = self._spelling("bos") if adds_once else ()
        self._eos = self._spelling("eos") if adds_once else ()

    def _spelling(self, kind: str) -> tuple[str, ...]:
        """Return the text that becomes a special token. A tokenizer may be set to split it."""
        text = getattr(self._tokenizer, f"{kind}_token", None)
        ids = self._tokenizer.encode(text, add_bos=False, add_eos=False) if isinstance(text, str) else []
        return (str(text),) if getattr(self._tokenizer, f"{kind}_id", None) in ids else ()

    def __call__(self, text: str | TextChunk) -> numpy.ndarray:
        before, own, after, _ = TextChunk("", text, "") if isinstance(text, str) else text
        has_bos = not before and own.startswith(self._bos)
        has_eos = not after and own[-CONTEXT:].rstrip().endswith(self._eos)  # many templates end with a line break
        encode = functools.partial(self._tokenizer.encode, add_bos=not has_bos, add_eos=not has_eos)
        return tokenize(encode, text) if isinstance(text, str) else tokenize_chunk(encode, text)


def tokenize(encode: Encode, text: str) -> numpy.ndarray:
    """Return the ids of a document as int64."""
    if len(text) <= 2 * PIECE:
        return numpy.array(encode(text), dtype=numpy.int64)
    unclosed = _without_end(encode)
    pieces = []
    before = start = 0
    while start < len(text):
        context = end = len(text)
        if len(text) - start >= 2 * PIECE:
            context = _context_start(unclosed, text, start + PIECE)
            end, _ = _cut(unclosed, text, context, start + PIECE, PIECE_SEARCH)
        ids = (encode if end == len(text) else unclosed)(text[before:end])
        pieces.append(numpy.array(ids[len(unclosed(text[before:start])) if start else 0 :], dtype=numpy.int64))
        before = context
        start = end
    return numpy.concatenate(pieces)


def tokenize_chunk(encode: Encode, chunk: TextChunk) -> numpy.ndarray:
    """Return the ids of a chunk, after the last id of the chunk before it, which predicts its first."""
    unclosed = _without_end(encode)
    text = chunk.before + chunk.text + chunk.after[: CHUNK_SEARCH + CONTEXT]
    first = len(chunk.before)
    last = first + len(chunk.text)
    own = unclosed if chunk.after else encode
    end = len(text)
    if chunk.after:
        end, _ = _cut(unclosed, text, _context_start(unclosed, text, last), last, CHUNK_SEARCH)
    if not first:
        return numpy.array(own(text[:end]), dtype=numpy.int64)
    before = _context_start(unclosed, text, first)
    start, is_clean = _cut(unclosed, text, before, first, CHUNK_SEARCH)
    left = unclosed(text[before:start])
    ids = own(text[before:end])[len(left) :] if is_clean else _apart(unclosed, own, text[start:end])
    return numpy.array(left[-1:] + ids, dtype=numpy.int64)


def _apart(unclosed: Encode, encode: Encode, text: str) -> list[int]:
    """Return the ids of the text after a cut that tokens cross, so that no character is lost.

    SentencePiece puts a space before a text. So this one follows a character that stays a token of its own.
    """
    for mark in "0|#":
        if (ids := encode(mark + text))[: len(first := unclosed(mark))] == first:
            return ids[len(first) :]
    return encode(text)[len(unclosed("")) :]


def _without_end(encode: Encode) -> Encode:
    """Return a function that leaves out the tokens that end a document."""
    empty = encode("")
    closing = len(empty) - sum(itertools.takewhile(bool, (a == b for a, b in zip(empty, encode("a"), strict=False))))

    def unclosed(piece: str) -> list[int]:
        ids = encode(piece)
        return ids[: len(ids) - closing]

    return unclosed


def _context_start(encode: Encode, text: str, place: int) -> int:
    """Return where to begin, so that the tokens around a place are those of the whole text.

    A tokenizer may group digits, or a repeated character, from the start of their run.
    """
    start = max(0, place - CONTEXT)
    if WORD_END.search(text, max(0, place - CONTEXT // 2), place):
        return start
    endings = {tuple(encode(text[start + shift : place])[-2:]) for shift in range(3)}
    if len(endings) == 1 and endings != {tuple(encode("")[-2:])}:  # white space may have no token
        return start
    earliest = max(0, place - LONGEST_RUN)
    word = LAST_WORD_END.match(text, earliest, place)
    return earliest if word is None else max(0, word.end() - CONTEXT // 2)


def _cut(encode: Encode, text: str, start: int, first: int, search: int) -> tuple[int, bool]:
    """Return a place at or after ``first``, and whether no token of the text from ``start`` on crosses it."""
    words = (match.start() for match in WORD_END.finditer(text, first + 1, first + search))
    for cut in [*itertools.islice(words, TRIED_WORDS), *range(first, first + TRIED_CHARACTERS)]:
        left = encode(text[start:cut])
        if encode(text[start : cut + CONTEXT])[: len(left)] == left:
            return cut, True
    return cut, False


@dataclass(frozen=True, slots=True)
class _InMemory:
    """The chunks of a row. The last one also has the rest."""

    document: Document
    chunks: int
    chunk_size = CHUNK

    def count(self, present: int, limit: int) -> int:
        return min(limit, self.chunks)

    def read(self, index: int) -> Document | TextChunk:
        document = self.document
        is_last = index == self.chunks - 1
        if isinstance(document, str) and self.chunks > 1:
            start = index * CHUNK
            end = len(document) if is_last else start + CHUNK
            before = document[max(0, start - LONGEST_RUN) : start]
            after = document[end : end + CHUNK_SEARCH + CONTEXT]
            return TextChunk(
                before, document[start:end], after, document.where if isinstance(document, MendedText) else ""
            )
        if isinstance(document, list) and self.chunks > 1:  # neighbors share one token
            tokens = CHUNK // TOKEN_BYTES
            return [document[0][index * tokens : None if is_last else (index + 1) * tokens + 1]]
        return document


def chunks_of(document: Document) -> DocumentChunks:
    """Return the chunks of a row. A chat stays whole, and so does a row of tokens with several documents."""
    size = len(document) if isinstance(document, str) else 0
    if isinstance(document, list) and not any(len(ids) for ids in document[1:]):
        size = sum(map(len, document)) * TOKEN_BYTES
    return _InMemory(document, max(1, size // CHUNK))
