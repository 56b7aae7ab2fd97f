"""Refuses new files of which more would be lost than a few rows. No later start checks them again."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from monarch_titan.data.chat.chat_check import CHECKED_ROWS, CHECKED_TOKENS, ChatCheck
from monarch_titan.data.chat.chats import chat_tokenizer
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.decompression import REPLACEMENT
from monarch_titan.data.documents import (
    CHAT_TEMPLATE,
    MOST_SKIPPED,
    Document,
    LabelledIds,
    MendedText,
    Tokens,
    UnusableDocument,
    blocks_of,
)
from monarch_titan.data.file_ranges import FileRange, suffixes
from monarch_titan.data.reading.sampling import some_rows
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.errors import ConfigError

READ_TO_END = 2**27
"""The stored bytes of a source's streams and plain texts that are read to their end, beginning with the smallest file,
because one that is cut off is smaller than its neighbors."""

CHECKED_PIECES = 64
"""Those of flat token arrays, each of which has many documents."""

OPENING = 2**14
"""The bytes that each file counts as at least."""


def require_usable(corpus: Corpus, tokenizer: Callable[[], Any], seq_len: int, *, skips_long: bool = True) -> None:
    """Raise ConfigError for a file that is cut off or in another encoding, and for too many unusable rows.

    Args:
        tokenizer: is called only for chats and tokens.
        skips_long: whether the user has set ``seq_len``, and so has chosen to skip longer chats.
    """
    if corpus.path is None:  # the standard library
        return
    for file in _smallest_files(corpus.files):
        _require_whole(corpus, file)
    options = corpus.options
    skipped: list[UnusableDocument] = []
    rows = padded = tokens = 0
    for document in some_rows(corpus, CHECKED_PIECES if corpus.first_ids() else CHECKED_ROWS):
        if isinstance(document, UnusableDocument) and document.is_damage:  # the sample has only the start of a stream
            continue
        defects, size = _defects(document, corpus, tokenizer, seq_len)
        skipped += defects
        rows += 1
        padded += isinstance(document, list) and _is_padded(document, tokenizer)
        if (tokens := tokens + size) > CHECKED_TOKENS:
            break
    if padded > MOST_SKIPPED * rows:
        value = f"{corpus.path!r} with repeated pad_tokens in {padded} of {rows} checked rows, which would be trained"
        raise options.error("hold token ids without padding", f"{value}: save the ids without them")
    counted = [each for each in skipped if each.broken and not (skips_long and each.is_too_long)]
    if len(counted) > MOST_SKIPPED * rows:
        if counted[0].is_chat and "has no chat template" in counted[0].why:
            chat_tokenizer(tokenizer(), options, f"{options.option} in {counted[0].where}")
        value = f"{len(counted)} among {rows} checked rows: {counted[0]}; {_remedy(counted[0], seq_len)}"
        raise options.error(f"hold at most {MOST_SKIPPED:.0%} of unusable rows", value)
    if len(skipped) == rows and (lost := next((each for each in skipped if each.broken or each.is_chat), None)):
        raise options.error("hold a row that can be trained", f"none among {rows} checked rows: {lost}")


def _remedy(example: UnusableDocument, seq_len: int) -> str:
    if example.is_too_long:
        return f"set training.seq_len to {seq_len} to skip such rows, or higher if the model allows it"
    template = f"name another template in {CHAT_TEMPLATE}, or " if "chat template" in example.why else ""
    return f"{template}repair or remove such rows"


def _defects(
    document: Document, corpus: Corpus, tokenizer: Callable[[], Any], seq_len: int
) -> tuple[list[UnusableDocument], int]:
    """Return the reason to skip a document, if there is one, and the tokens that were needed to find that out."""
    if isinstance(document, ChatRow):
        try:
            renderer = chat_tokenizer(tokenizer(), corpus.options)
        except ConfigError:
            return [
                UnusableDocument(document.where, "is a chat, and the tokenizer has no chat template", is_chat=True)
            ], 0
        check = ChatCheck([document], renderer, seq_len, corpus.options)
        return check.skipped, check.tokens + seq_len * len(check.skipped)
    if isinstance(document, LabelledIds):
        document = document.fitted(seq_len)
    tokens = sum(map(len, document)) if isinstance(document, list) else 0
    return [document] if isinstance(document, UnusableDocument) else [], tokens


def _is_padded(row: Tokens, tokenizer: Callable[[], Any]) -> bool:
    with contextlib.suppress(ConfigError):  # the checks of the tokenizer report it
        if (pad := getattr(tokenizer(), "pad_id", None)) not in (None, getattr(tokenizer(), "eos_id", None)):
            return any(end.tolist() == [pad, pad] for ids in row for end in (ids[:2], ids[-2:]))
    return False


def _smallest_files(files: list[FileRange]) -> Iterator[FileRange]:
    """Yield the smallest of the files whose header says nothing about their end."""
    unsure = (
        each for each in files if each.compressed or each.format in ("text", "arrow") or ".json" in suffixes(each.path)
    )
    in_order = sorted(unsure, key=lambda file: file.size)
    totals = itertools.accumulate(max(OPENING, file.size) for file in in_order)
    return (file for file, total in zip(in_order, totals, strict=True) if total <= READ_TO_END)


def _require_whole(corpus: Corpus, file: FileRange) -> None:
    opened = corpus.open(file)
    mended = None
    has_other_characters = False
    for block in blocks_of(opened) if file.format == "text" or opened.blocks is None else ():
        if file.format != "text" or opened.damage:
            continue
        if isinstance(text := block.read(0), UnusableDocument) and text.broken:
            raise corpus.options.error("hold text", text)
        if isinstance(text, MendedText) and "NUL" not in text.defect.why:
            mended = mended or text.defect
        has_other_characters |= isinstance(text, str) and not text.replace(REPLACEMENT, "").isascii()
    if opened.damage:
        raise corpus.options.error("hold whole files", f"{file.path!r}, which {opened.damage}")
    if mended and not has_other_characters:  # a text in cp1252 may have one accent, but none of them is valid UTF-8
        raise corpus.options.error("hold text", mended)
