"""Tokenize a long document in pieces. A tokenizer needs about 150 bytes of memory for each byte of its input.

Each piece is tokenized behind the end of the text before it, whose ids are then removed. If these ids are the same with
and without the piece, no token crosses the cut, and the result is that of tokenizing the whole document.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable

import numpy

PIECE = 2**18
"""Characters of a piece."""

CONTEXT = 2**10
"""Characters on each side of a cut that decide whether a token crosses it."""

TRIES = 32
"""Cuts to try after each piece. If a token crosses all of them, the last one is taken."""

Encode = Callable[[str], list[int]]
"""Returns the ids of a text, with the tokens that begin and end a document."""


def tokenize(encode: Encode, text: str) -> numpy.ndarray:
    """Return the ids of a document as int64."""
    if len(text) <= 2 * PIECE:
        return numpy.array(encode(text), dtype=numpy.int64)
    empty = encode("")
    closing = len(empty) - sum(itertools.takewhile(bool, (a == b for a, b in zip(empty, encode("a"), strict=False))))

    def unclosed(piece: str) -> list[int]:
        ids = encode(piece)
        return ids[: len(ids) - closing]

    pieces = []
    start = 0
    while start < len(text):
        end = len(text) if len(text) - start < 2 * PIECE else _cut(unclosed, text, start + PIECE)
        before = max(0, start - CONTEXT)
        ids = (encode if end == len(text) else unclosed)(text[before:end])
        pieces.append(numpy.array(ids[len(unclosed(text[before:start])) if start else 0 :], dtype=numpy.int64))
        start = end
    return numpy.concatenate(pieces)


def _cut(encode: Encode, text: str, first: int) -> int:
    """Return a place at or after ``first`` that no token crosses. The ends of words are tried first."""
    words = (first + match.start() for match in re.finditer(r"(?<=\w)\W", text[first : first + 16 * CONTEXT]))
    for cut in [*itertools.islice(words, TRIES // 2), *range(first, first + TRIES // 2)]:
        left = encode(text[cut - CONTEXT : cut])
        if encode(text[cut - CONTEXT : cut + CONTEXT])[: len(left)] == left:
            break
    return cut
