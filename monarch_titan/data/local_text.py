"""The dataset ``local_text``: packed samples from text files on this machine, for training and validation.

Documents are tokenized and laid end to end, and the line is cut every ``seq_len`` tokens. Each position learns the
token after it *in its own document*, so a document of n tokens gives n - 1 positions::

    documents    [B a b c E] [B d E]         B begins a document and E ends it
    input         B a b c     B d            cut into samples of seq_len = 4:  B a b c | B d ...
    labels        a b c E     d E
    positions     0 1 2 3     0 1

Positions count from the start of the document or of the sample, whichever is later, so they stay below ``seq_len``,
the length of TorchTitan's RoPE cache, and attention masks find every document by its 0.

Between two samples nothing is left over: a cursor of epoch, document and token says it all. That is the whole state,
a few integers whatever the data, and resuming tokenizes one document again.

A document that is null, say, is unusable: it is left out and told once. So is one that has killed its process twice
while it was tokenized. Where more than a tenth of them are broken, the data as a whole is wrong, and training ends.

Shards. The document in place i of an epoch's order belongs to shard ``i % dp_world_size``, so that shards are disjoint
and each document is tokenized by one rank only. Fewer documents than shards (one big file, say) would leave shards
without data, so then every shard tokenizes all documents and takes sample ``k`` if ``k % dp_world_size`` is its rank.
Worker processes split their rank's shard the same way.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol, TypeAlias

import torch
from torch.utils.data import IterableDataset, get_worker_info

from monarch_titan.data.documents import Unusable
from monarch_titan.data.skipped_rows import LeftOut, Reading
from monarch_titan.data.text_files import Corpus
from monarch_titan.errors import ConfigError

# When more than this share of all documents read are broken, and of so many if there were fewer, that is no exception.
BROKEN, MANY = 0.1, 1000

Sample: TypeAlias = tuple[dict[str, torch.Tensor], torch.Tensor]


logger = logging.getLogger(__name__)


class Tokenizer(Protocol):
    """The part of TorchTitan's tokenizers that the dataset uses."""

    def encode(self, text: str, /, *, add_bos: bool, add_eos: bool) -> list[int]: ...


def _pack(pieces: list[torch.Tensor]) -> Sample:
    """One sample from parts of documents, each with one token more than it has positions."""
    return {
        "input": torch.cat([piece[:-1] for piece in pieces]),
        "positions": torch.cat([torch.arange(len(piece) - 1) for piece in pieces]),
    }, torch.cat([piece[1:] for piece in pieces])


def require_documents(saved: int, corpus: Corpus) -> None:
    """Raise ConfigError, a ValueError, when the data is not that of a checkpoint, which had so many documents."""
    if saved != len(corpus):
        raise ConfigError(
            f"dataloader.dataset_path must hold the {saved} documents of the checkpoint, got "
            f"{len(corpus)} (to change data, set checkpoint.exclude_from_loading to ['dataloader'])."
        )


class LocalTextDataset(IterableDataset):
    """Samples ``({"input", "positions"}, labels)``, each an int64 tensor of shape ``[seq_len]``.

    A document is tokenized whole, so it has to fit in memory: 16 bytes a token.

    Args:
        corpus: the documents.
        tokenizer: is asked to mark the beginning and the end of documents.
        seq_len: tokens a sample.
        shard: which part of the data this is, 0 to ``num_shards - 1``.
        num_shards: parts in all.
        infinite: start the next epoch after the last document. Otherwise an iteration is one epoch, and leaves out
            the tokens at its end that do not fill a sample.
        workers: processes that read besides this one, which then reads nothing.
    """

    def __init__(
        self,
        corpus: Corpus,
        tokenizer: Tokenizer,
        *,
        seq_len: int,
        shard: int = 0,
        num_shards: int = 1,
        infinite: bool = False,
        workers: int = 0,
    ) -> None:
        self._corpus = corpus
        self.left_out = LeftOut(workers)
        self.reading_in: Path | None = None
        """Folder that outlives the process, in which it keeps what it is reading."""
        self._reading: Reading | None = None
        self._worker = self._documents = self._broken = 0
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self._shard = shard
        self._num_shards = num_shards
        self._infinite = infinite

        # The cursor: the next sample starts at this token of the document in this place of this epoch.
        self._epoch = 0
        self._document = 0
        self._token = 0
        # Samples packed so far, those of other shards included where all shards read all documents.
        self._samples = 0
        self._resumed = False

    @property
    def documents(self) -> int:
        """In all shards."""
        return len(self._corpus)

    def state_dict(self) -> dict[str, int]:
        """Where the next sample starts."""
        return {
            "epoch": self._epoch,
            "document": self._document,
            "token": self._token,
            "samples": self._samples,
            "documents": self.documents,
        }

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Continue with the sample that would have come next.

        Raises:
            ConfigError: a ValueError, when the data is not that of the checkpoint.
        """
        require_documents(state_dict["documents"], self._corpus)
        self._epoch = state_dict["epoch"]
        self._document = state_dict["document"]
        self._token = state_dict["token"]
        self._samples = state_dict["samples"]
        self._resumed = True

    def __iter__(self) -> Iterator[Sample]:
        # A second iteration is the next epoch. But the state of a worker that had already finished when the checkpoint
        # was taken means that it is to stay finished until the others are.
        if self._document == len(self._corpus) and not self._resumed:
            self._start_epoch(self._epoch + 1)
        self._resumed = False
        return self._own_samples()

    def _start_epoch(self, epoch: int) -> None:
        self._epoch, self._document, self._token = epoch, 0, 0

    def _own_samples(self) -> Iterator[Sample]:
        """The samples of this shard and, in a worker process, of this worker."""
        shard, num_shards = self._shard, self._num_shards
        if (worker := get_worker_info()) is not None:
            # Keeps a rank's documents the same whatever the number of workers.
            shard, num_shards = shard + num_shards * worker.id, num_shards * worker.num_workers
            self._worker = worker.id
        if self.reading_in is not None:
            self._reading = Reading(self.reading_in / f"{shard}_{self._worker}")
        if len(self._corpus) >= num_shards:
            yield from self._pack_documents(shard, num_shards)
            return
        for sample in self._pack_documents(0, 1):
            if (self._samples - 1) % num_shards == shard:
                yield sample

    def _pack_documents(self, shard: int, num_shards: int) -> Iterator[Sample]:
        """Samples of the documents of a shard, with the cursor behind each sample when it is handed out."""
        pieces: list[torch.Tensor] = []
        missing = self._seq_len
        while True:
            empty = self._document == self._token == 0
            for document, row, text in self._corpus.read(
                epoch=self._epoch, start=self._document, shard=shard, num_shards=num_shards, leave_out=self._leave_out
            ):
                if document != self._document:
                    self._document, self._token = document, 0
                tokens = self._tokens(row, text)
                while (left := len(tokens) - 1 - self._token) > 0:
                    empty = False
                    take = min(left, missing)
                    pieces.append(tokens[self._token : self._token + take + 1])
                    self._token += take
                    missing -= take
                    if not missing:
                        self._samples += 1
                        yield _pack(pieces)
                        pieces, missing = [], self._seq_len
            if not self._infinite:
                self._document, self._token = len(self._corpus), 0
                return
            if empty:
                raise ConfigError(
                    "dataloader.dataset_path must hold documents of two tokens or more, got none in shard "
                    f"{shard} of {num_shards}."
                )
            self._start_epoch(self._epoch + 1)
            if self._epoch == 1 and self._shard == 0:
                logger.info("All of the dataset local_text has been read; it is read again in random order.")

    def _tokens(self, row: int, text: str) -> torch.Tensor:
        """Those of a document; none where it cannot be tokenized."""
        self._documents += 1
        if self._reading is not None:
            if row in self._reading.deadly:
                self._leave_out(row, Unusable(f"document {row}", "has ended its process twice"))
                return torch.empty(0, dtype=torch.long)
            self._reading.note(row)
        tokens = []
        try:
            tokens = self._tokenizer.encode(text, add_bos=True, add_eos=True)
        except Exception as error:  # noqa: BLE001 (whatever a tokenizer raises, other documents are not to blame)
            self._leave_out(row, Unusable(f"document {row}", f"cannot be tokenized: {error!r}"))
        if self._reading is not None:
            self._reading.note(-1)
        return torch.tensor(tokens, dtype=torch.long)

    def _leave_out(self, row: int, why: Unusable) -> None:
        if self._epoch == 0:
            self.left_out.add(self._worker, row)
            logger.warning(f"Left out: {why}")
        self._broken += why.broken
        if self._broken > BROKEN * max(self._documents + self._broken, MANY):
            rule = "dataloader.dataset_path must hold documents of which at most a tenth are broken"
            raise ConfigError(f"{rule}, got {self._broken} of {self._documents + self._broken} read: {why}.")

    def why(self, row: int) -> str:
        """Where a row is that was left out, and what is known of the reason."""
        return str(self._corpus.why_unusable(row) or f"document {row} cannot be tokenized")
