"""The documents of one source as samples of a fixed length.

Documents are tokenized and concatenated, and the stream is cut every ``seq_len`` tokens. Each position predicts the
next token *in its own document*, so a document of n tokens gives n - 1 positions::

    documents    [B a b c E] [B d E]         B begins a document and E ends it
    input         B a b c     B d            cut into samples of seq_len = 4:  B a b c | B d ...
    labels        a b c E     d E
    positions     0 1 2 3     0 1

Positions count from the start of the document or of the sample, whichever is later, so they stay below ``seq_len``,
the length of TorchTitan's RoPE cache, and attention masks find every document by its 0.

A chat's sequence is not cut. If it does not fit, the sample ends with padding: a document of its own without labels.

No token is buffered between samples, so the whole state is a cursor for each of the dealer's lanes. Its size does not
depend on the data, and resuming tokenizes only one chunk of each lane again.

An unusable document, such as a null value, is skipped and reported once. So is a document that has crashed its process
twice during tokenization.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias, TypeVar

import numpy
import torch

from monarch_titan.data.chat.chats import LabelledChat, chat_tokenizer, label_chat
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import (
    IGNORED,
    LabelledIds,
    MendedText,
    ReadOptions,
    TextChunk,
    Tokens,
    UnusableDocument,
)
from monarch_titan.data.positions import Lane
from monarch_titan.data.reading.dealers import DocumentDealer
from monarch_titan.data.reading.long_documents import DocumentEncoder, Tokenizer
from monarch_titan.data.reading.row_check import require_usable
from monarch_titan.data.reading.skipped_rows import CrashMarker
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.errors import ConfigError, one_line

MAX_EMPTY_EPOCHS = 1000
"""Consecutive epochs in which a shard may get no usable document. In a small source, that happens by chance."""

BAD_BYTES = "bytes that are no characters in dataloader.encoding are read as U+FFFD"

T = TypeVar("T")

Sample: TypeAlias = tuple[dict[str, torch.Tensor], torch.Tensor]

Unread: TypeAlias = tuple[numpy.ndarray | LabelledChat | LabelledIds, bool]
"""Ids from the cursor on, or a sequence with labels, and whether they continue the ids before them."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, slots=True)
class ReaderIdentity:
    """The process that reads a source: a rank, or one of its workers."""

    shard: int
    num_shards: int
    crash_marker: CrashMarker | None
    on_skip: Callable[[int, str], None]
    """Called with a number that identifies an unusable document, and the reason."""
    on_warning: Callable[[str, str], None]
    """Called with a warning about a row that is trained, and the place of that row."""
    is_ahead: Callable[[], bool]
    """Returns whether the trainer may be running, and so may end the process by itself."""


class SuspectAhead(Exception):
    """A process has ended during the next document before. To be blamed again, it must be all that the process does."""


class TokenPiece(NamedTuple):
    """Input ids and the label of each, int64."""

    inputs: numpy.ndarray
    labels: numpy.ndarray


def _pack(pieces: list[TokenPiece], padding: int) -> Sample:
    """Build one sample from pieces of documents."""
    if padding:
        pieces = [*pieces, TokenPiece(numpy.zeros(padding, numpy.int64), numpy.full(padding, IGNORED, numpy.int64))]
    positions = numpy.arange(max(len(piece.inputs) for piece in pieces))
    return {
        "input": torch.from_numpy(numpy.concatenate([piece.inputs for piece in pieces])),
        "positions": torch.from_numpy(numpy.concatenate([positions[: len(piece.inputs)] for piece in pieces])),
    }, torch.from_numpy(numpy.concatenate([piece.labels for piece in pieces]))


def padding_samples(count: int, seq_len: int, vocab_size: int) -> Sample:
    """Return a batch of samples without labels, of shape ``[count, seq_len]``."""
    positions = torch.arange(seq_len).repeat(count, 1)
    ids = torch.arange(count * seq_len).view(count, seq_len) % vocab_size  # equal ids would all go to the same experts
    return {"input": ids, "positions": positions}, torch.full_like(ids, IGNORED)


def padding_of(positions: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Return which positions of samples that are laid end to end are padding."""
    documents = (positions == 0).cumsum(0)
    return documents.bincount((labels != IGNORED).float())[documents] == 0


def padding_at_end(positions: torch.Tensor, labels: torch.Tensor, seq_len: int) -> int:
    """Return the tokens that are padding because the data has ended. A sample of chats always has some of its own."""
    padding = padding_of(positions.flatten(), labels.flatten()).view(-1, seq_len)
    has_prompt = ((labels.reshape(-1, seq_len) == IGNORED) & ~padding).any(dim=1)
    return int(padding[~has_prompt].sum())


class PackedSource:
    """One source and the position of its next sample. The arguments are those of ``LocalTextDataset``."""

    def __init__(self, dealer: DocumentDealer, tokenizer: Tokenizer, seq_len: int, *, infinite: bool) -> None:
        self.dealer = dealer
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self.infinite = infinite
        self._samples = 0
        """Samples packed so far, including those of other shards if all shards read all documents."""
        self._tokens = 0
        """The tokens in this reader's samples, without the padding of texts."""
        self._padding = 0
        """That of the newest sample."""
        self.pads_last_piece = False
        self.max_documents: int | None = None
        """The pieces of documents after which the rest of a sample is padding."""

    def state_dict(self) -> dict[str, Any]:
        """Return the position of the next sample."""
        return self.dealer.state_dict() | {"samples": self._samples, "tokens": self._tokens}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume at a position, or at the beginning if it is empty. Raises ConfigError if the data has changed."""
        self.dealer.load_state_dict(state)
        self._tokens = state.get("tokens", 0)
        self._samples = state.get("samples", 0)

    def samples(self, reader: ReaderIdentity) -> Iterator[Sample]:
        """Yield a reader's samples, advancing the cursor past each sample first."""
        corpus = self.dealer.corpus
        if isinstance(corpus, Corpus) and corpus.is_unchecked:  # under torchrun, where no controller has checked it
            corpus.require_clear_path()
            if corpus.options.rules.order and not (reader.shard or corpus.options.held_out):
                require_usable(corpus, lambda: self._tokenizer, self._seq_len)
        turns, skipped = self.dealer.begin(reader.shard, reader.num_shards)
        self._samples += skipped
        for sample in self._pack_documents(self._unread_ids(reader)):
            number = self._samples - 1
            if turns is None or (number % reader.num_shards == reader.shard and not turns.was_read(number)):
                self._tokens += self._seq_len - self._padding
                yield sample

    def _pack_documents(self, documents: Iterator[Unread]) -> Iterator[Sample]:
        pieces: list[TokenPiece] = []
        missing = self._seq_len
        is_chat = False

        def sample() -> Sample:
            nonlocal pieces, missing
            self._samples += 1
            self._padding = 0 if is_chat else missing
            packed = _pack(pieces, missing)
            pieces = []
            missing = self._seq_len
            return packed

        addition = 0
        for document, continues in documents:
            # The data may have ended here before files were added. Readers that take turns must all pad that sample.
            has_all_documents = len(pieces) == self.max_documents and not continues
            ends_sample = has_all_documents or (pieces and self._addition() != addition)
            addition = self._addition()
            if ends_sample:
                yield sample()
                continue
            is_chat = not isinstance(document, numpy.ndarray)
            if isinstance(document, numpy.ndarray):
                take = min(len(document) - 1, missing)
                piece = TokenPiece(document[:take], document[1 : take + 1])
                if continues and pieces:
                    piece = TokenPiece(*map(numpy.concatenate, zip(pieces.pop(), piece, strict=True)))
                self.dealer.cursor.token += take
            elif (take := len(document.inputs)) <= missing:
                piece = TokenPiece(document.inputs, document.labels)
                self.dealer.cursor.token = document.done
            else:
                yield sample()
                continue
            pieces.append(piece)
            missing -= take
            if not missing or (is_chat and len(pieces) == self.max_documents):
                yield sample()
        if pieces and (is_chat or self.pads_last_piece or len(pieces) == self.max_documents):
            yield sample()

    def _addition(self) -> int:
        is_one_pass = self.pads_last_piece and not self.infinite
        return self.dealer.addition if is_one_pass else 0

    def _unread_ids(self, reader: ReaderIdentity) -> Iterator[Unread]:
        """Yield what is next at the cursor. Whatever the caller does not take, by moving that, comes again."""
        dealer = self.dealer
        encoder = DocumentEncoder(self._tokenizer, adds_once=bool(self._options.rules.order))
        empty_epochs = 0
        while empty_epochs <= MAX_EMPTY_EPOCHS:
            begun: dict[Lane, Iterator[Unread | None]] = {}
            for lane in dealer.lanes():
                if lane not in begun:
                    begun[lane] = self._of_lane(lane, reader, encoder)
                # A lane's turn ends with a whole document or with a sample. So a position need not say whose it is.
                samples = self._samples
                for number, unread in enumerate(begun[lane]):
                    if unread is None:
                        break
                    empty_epochs = 0
                    yield unread if number else (unread[0], False)
                    if self._samples != samples:
                        break
                else:
                    lane.is_read = True
            if not self.infinite:
                return
            empty_epochs += not dealer.is_rest_of_epoch
            dealer.next_epoch()
            if dealer.cursor.epoch == 1 and reader.shard == 0:
                logger.info(f"All of {self._options.option} has been read; it is read again.")
        raise self._options.error(
            "hold documents of two tokens or more", f"none in shard {reader.shard} of {reader.num_shards}"
        )

    def _of_lane(self, lane: Lane, reader: ReaderIdentity, encoder: DocumentEncoder) -> Iterator[Unread | None]:
        """Yield the ids of a lane's chunks, if there are at least two, and None after each whole document."""
        is_open = False  # the last ids are those of the chunk before
        for number, (key, document, continues, weight, is_whole) in lane.chunks:
            skip = functools.partial(self._skip, reader, number)
            if isinstance(document, ChatRow | LabelledIds):
                messages = len(document.messages) if isinstance(document, ChatRow) else 1
                lane.pace = weight / messages
                yield from self._sequences(reader, key, document, messages, skip)
            else:
                stretches = self._ids(reader, key, document, encoder, skip)
                lengths = [max(0, len(ids) - 1) for ids in stretches]
                lane.pace = weight / max(1, sum(lengths))
                before = 0
                for index, (ids, length) in enumerate(zip(stretches, lengths, strict=True)):
                    while (used := self.dealer.cursor.token - before) < length:
                        yield ids[used:], is_open and continues and not index
                    before += length
                is_open = bool(lengths) and lengths[-1] > 0
            if is_whole:
                yield None

    @property
    def _options(self) -> ReadOptions:
        return self.dealer.corpus.options

    def _ids(
        self,
        reader: ReaderIdentity,
        key: int,
        document: str | TextChunk | Tokens | UnusableDocument,
        encoder: DocumentEncoder,
        skip: Callable[[UnusableDocument], None],
    ) -> Tokens:
        """Return the ids of a chunk, or skip it."""
        if isinstance(document, MendedText):
            reader.on_warning(BAD_BYTES, document.where)
        elif isinstance(document, TextChunk) and document.mended:
            reader.on_warning(BAD_BYTES, document.mended)
        if isinstance(document, str | TextChunk):
            document = self._unless_fatal(reader, key, functools.partial(self._tokenize, encoder, document))
        if isinstance(document, UnusableDocument):
            skip(document)
            return []
        return document

    def _sequences(
        self,
        reader: ReaderIdentity,
        key: int,
        row: ChatRow | LabelledIds,
        messages: int,
        skip: Callable[[UnusableDocument], None],
    ) -> Iterator[Unread]:
        """Yield the remaining sequences of a row with labels, each until it is packed."""
        while (done := self.dealer.cursor.token) < messages:
            sequence = self._unless_fatal(reader, key, functools.partial(self._label, row))
            if isinstance(sequence, UnusableDocument):
                skip(sequence)
                return
            for warning in sequence.warnings if isinstance(sequence, LabelledChat) else ():
                reader.on_warning(warning, row.where)
            while self.dealer.cursor.token == done:
                yield sequence, False

    def _skip(self, reader: ReaderIdentity, number: int, document: UnusableDocument) -> None:
        if self.dealer.cursor.epoch == 0:
            reader.on_skip(number, str(document))
            logger.warning(f"Skipped: {document}")

    @property
    def _where(self) -> str:
        return self.dealer.where

    def _unless_fatal(self, reader: ReaderIdentity, key: int, work: Callable[[], T]) -> T | UnusableDocument:
        """Tokenize a document by calling ``work``, unless the document has crashed its process twice.

        During the call, the document's key is recorded on disk, so that the next process knows about a crash.
        """
        if (marker := reader.crash_marker) is None:
            return work()
        if key in marker.fatal_rows:
            return UnusableDocument(self._where, "has crashed its process twice")
        if key in marker.suspects and reader.is_ahead():
            raise SuspectAhead
        marker.note(key)
        result = work()
        marker.note(-1)
        return result

    def _tokenize(self, encoder: DocumentEncoder, text: str | TextChunk) -> Tokens | UnusableDocument:
        try:
            return [encoder(text)]
        except Exception as error:  # noqa: BLE001 (any tokenizer error affects only this document)
            return UnusableDocument(self._where, f"cannot be tokenized: {one_line(error)}")

    def _label(self, chat: ChatRow | LabelledIds) -> LabelledChat | LabelledIds | UnusableDocument:
        if isinstance(chat, LabelledIds):
            return chat.fitted(self._seq_len)
        options = self._options
        try:
            tokenizer = chat_tokenizer(self._tokenizer, options)
        except ConfigError:  # a stray chat among texts must not end the run
            return UnusableDocument(chat.where, "is a chat, and the tokenizer has no chat template")
        return label_chat(
            chat, tokenizer, self._seq_len, self.dealer.cursor.token, skips_incomplete=options.skips_incomplete
        )
