"""The dataset ``local_text``: packed samples from local text files, for training and validation.

Documents are tokenized and concatenated, and the stream is cut every ``seq_len`` tokens. Each position predicts the
next token *in its own document*, so a document of n tokens gives n - 1 positions::

    documents    [B a b c E] [B d E]         B begins a document and E ends it
    input         B a b c     B d            cut into samples of seq_len = 4:  B a b c | B d ...
    labels        a b c E     d E
    positions     0 1 2 3     0 1

Positions count from the start of the document or of the sample, whichever is later, so they stay below ``seq_len``,
the length of TorchTitan's RoPE cache, and attention masks find every document by its 0.

Nothing is buffered between samples, so the whole state is a cursor of epoch, document and token. Its size does not
depend on the data, and resuming tokenizes only one document again.

An unusable document, such as a null value, is skipped and reported once. So is a document that has crashed its process
twice during tokenization. If more than a tenth of the documents are broken, training fails.

Shards. The document at index i of an epoch's order belongs to shard ``i % dp_world_size``, so that shards are disjoint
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
from monarch_titan.data.skipped_rows import CrashMarker, SkippedRows
from monarch_titan.data.text_files import Corpus
from monarch_titan.errors import ConfigError

# Maximum share of broken documents among those read, and the minimum count that the share is applied to.
MAX_BROKEN_SHARE, MIN_DOCUMENTS = 0.1, 1000

Sample: TypeAlias = tuple[dict[str, torch.Tensor], torch.Tensor]


logger = logging.getLogger(__name__)


class Tokenizer(Protocol):
    """The part of TorchTitan's tokenizers that the dataset uses."""

    def encode(self, text: str, /, *, add_bos: bool, add_eos: bool) -> list[int]: ...


def _pack(pieces: list[torch.Tensor]) -> Sample:
    """Build one sample from pieces of documents. Each piece has one more token than positions."""
    return {
        "input": torch.cat([piece[:-1] for piece in pieces]),
        "positions": torch.cat([torch.arange(len(piece) - 1) for piece in pieces]),
    }, torch.cat([piece[1:] for piece in pieces])


def require_documents(saved: int, corpus: Corpus) -> None:
    """Raise ConfigError, a ValueError, unless the corpus has the number of documents saved in a checkpoint."""
    if saved != len(corpus):
        raise ConfigError(
            f"dataloader.dataset_path must hold the {saved} documents of the checkpoint, got "
            f"{len(corpus)} (to change data, set checkpoint.exclude_from_loading to ['dataloader'])."
        )


class LocalTextDataset(IterableDataset):
    """Samples ``({"input", "positions"}, labels)``, each an int64 tensor of shape ``[seq_len]``.

    A document is tokenized in one piece, so it must fit in memory at 16 bytes per token.

    Args:
        corpus: the documents.
        tokenizer: called with ``add_bos`` and ``add_eos``.
        seq_len: tokens per sample.
        shard: index of this shard, 0 to ``num_shards - 1``.
        num_shards: total number of shards.
        infinite: start the next epoch after the last document. Otherwise an iteration is one epoch, and drops
            trailing tokens that do not fill a sample.
        workers: number of dataloader workers. With 0, this process reads the data itself.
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
        self.left_out = SkippedRows(workers)
        self.crash_marker_folder: Path | None = None
        """Folder in which each process records the row that it is tokenizing, so that the record survives a crash."""
        self._crash_marker: CrashMarker | None = None
        self._worker = self._documents = self._broken = 0
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self._shard = shard
        self._num_shards = num_shards
        self._infinite = infinite

        # The cursor: epoch, document index and token offset of the next sample.
        self._epoch = 0
        self._document = 0
        self._token = 0
        # Samples packed so far, those of other shards included where all shards read all documents.
        self._samples = 0
        self._resumed = False

    @property
    def documents(self) -> int:
        """Number of documents in all shards."""
        return len(self._corpus)

    def state_dict(self) -> dict[str, int]:
        """Return the position of the next sample."""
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
            ConfigError: a ValueError, if the data does not match the checkpoint.
        """
        require_documents(state_dict["documents"], self._corpus)
        self._epoch = state_dict["epoch"]
        self._document = state_dict["document"]
        self._token = state_dict["token"]
        self._samples = state_dict["samples"]
        self._resumed = True

    def __iter__(self) -> Iterator[Sample]:
        # A second iteration starts the next epoch. But a worker that had already finished when the checkpoint was saved
        # must stay finished until the other workers finish.
        if self._document == len(self._corpus) and not self._resumed:
            self._start_epoch(self._epoch + 1)
        self._resumed = False
        return self._shard_samples()

    def _start_epoch(self, epoch: int) -> None:
        self._epoch, self._document, self._token = epoch, 0, 0

    def _shard_samples(self) -> Iterator[Sample]:
        """Yield the samples of this shard or, in a worker process, this worker's part of them."""
        shard, num_shards = self._shard, self._num_shards
        if (worker := get_worker_info()) is not None:
            # Keeps a rank's documents the same whatever the number of workers.
            shard, num_shards = shard + num_shards * worker.id, num_shards * worker.num_workers
            self._worker = worker.id
        if self.crash_marker_folder is not None:
            self._crash_marker = CrashMarker(self.crash_marker_folder / f"{shard}_{self._worker}")
        if len(self._corpus) >= num_shards:
            yield from self._pack_documents(shard, num_shards)
            return
        for sample in self._pack_documents(0, 1):
            if (self._samples - 1) % num_shards == shard:
                yield sample

    def _pack_documents(self, shard: int, num_shards: int) -> Iterator[Sample]:
        """Yield samples from a shard's documents, advancing the cursor past each sample first."""
        pieces: list[torch.Tensor] = []
        missing = self._seq_len
        while True:
            empty = self._document == self._token == 0
            for document, row, text in self._corpus.read(
                epoch=self._epoch, start=self._document, shard=shard, num_shards=num_shards, leave_out=self._skip
            ):
                if document != self._document:
                    self._document, self._token = document, 0
                tokens = self._tokenize(row, text)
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

    def _tokenize(self, row: int, text: str) -> torch.Tensor:
        """Tokenize a document. Returns an empty tensor if that fails."""
        self._documents += 1
        if self._crash_marker is not None:
            if row in self._crash_marker.fatal_rows:
                self._skip(row, Unusable(f"document {row}", "has crashed its process twice"))
                return torch.empty(0, dtype=torch.long)
            self._crash_marker.note(row)
        tokens = []
        try:
            tokens = self._tokenizer.encode(text, add_bos=True, add_eos=True)
        except Exception as error:  # noqa: BLE001 (any tokenizer error affects only this document)
            self._skip(row, Unusable(f"document {row}", f"cannot be tokenized: {error!r}"))
        if self._crash_marker is not None:
            self._crash_marker.note(-1)
        return torch.tensor(tokens, dtype=torch.long)

    def _skip(self, row: int, why: Unusable) -> None:
        if self._epoch == 0:
            self.left_out.add(self._worker, row)
            logger.warning(f"Skipped: {why}")
        self._broken += why.broken
        if self._broken > MAX_BROKEN_SHARE * max(self._documents + self._broken, MIN_DOCUMENTS):
            rule = "dataloader.dataset_path must hold documents of which at most a tenth are broken"
            raise ConfigError(f"{rule}, got {self._broken} of {self._documents + self._broken} read: {why}.")

    def why(self, row: int) -> str:
        """Return the location of a skipped row and the reason, as far as it is known."""
        return str(self._corpus.why_unusable(row) or f"document {row} cannot be tokenized")
