"""The dataset ``local_text``: a weighted mixture of packed samples from local files, for training and validation.

Every shard reads its slice of every source, and each sample comes from one source. Samples have equal length, so the
weights are shares of tokens.

The weights divide the interval [0, 1). Draw ``k`` of shard ``s`` takes the source at the fractional part of
``k * golden ratio + s * sqrt(2)``. These points are spread so evenly that any stretch of draws is within a few samples
of the weights, and so are the shards of one step. The only state is ``k``, so weights may change at a checkpoint.
"""

from __future__ import annotations

import bisect
import functools
import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import IterableDataset, get_worker_info

from monarch_titan.data.reading.indexed_corpus import IndexedCorpus
from monarch_titan.data.reading.packing import PackedSource, Reader, Sample, Tokenizer, padding_at_end, padding_samples
from monarch_titan.data.reading.skipped_rows import CrashMarker, RowWarnings, SkippedRows
from monarch_titan.data.reading.text_files import Corpus, Cursor
from monarch_titan.data.selection.manifest import Layout
from monarch_titan.data.sources import require_sources

# The fractional parts of the two constants, in units of 2 ** -64.
GOLDEN_RATIO = 0x9E3779B97F4A7C15
SQRT_2 = 0x6A09E667F3BCC909

PADDING_IDS = 256
"""Padding has the lowest ids, which every model has."""

ROWS_PER_SOURCE = 10**12
"""Offset between the numbers under which the skipped rows of two sources are reported."""


class LocalTextDataset(IterableDataset):
    """Samples ``({"input", "positions"}, labels)``, each an int64 tensor of shape ``[seq_len]``.

    Args:
        corpus: the documents of one source, or of several. None stands for a source with the weight 0.
        tokenizer: called with ``add_bos`` and ``add_eos``.
        seq_len: tokens per sample.
        weights: one for each source; equal by default.
        shard: index of this shard, 0 to ``num_shards - 1``.
        num_shards: total number of shards.
        infinite: start a source's next epoch after its last document. Otherwise an iteration is one epoch of every
            source, without the trailing tokens that do not fill a sample.
        workers: number of dataloader workers, which split the shard further. With 0, this process reads the data.
        layouts: for each source, what was read before the data was divided among these shards and workers.
    """

    def __init__(
        self,
        corpus: Corpus | IndexedCorpus | Sequence[Corpus | IndexedCorpus | None],
        tokenizer: Tokenizer,
        *,
        seq_len: int,
        weights: Sequence[float] = (),
        shard: int = 0,
        num_shards: int = 1,
        infinite: bool = False,
        workers: int = 0,
        layouts: Sequence[Sequence[Layout]] = (),
    ) -> None:
        corpora = corpus if isinstance(corpus, Sequence) else [corpus]
        self._weights = {number: weight for number, weight in enumerate(weights or [1.0] * len(corpora)) if weight}
        read = {number: each for number, each in enumerate(corpora) if each is not None and number in self._weights}
        layouts = layouts or [()] * len(corpora)
        self._sources = {
            number: PackedSource(each, tokenizer, seq_len, infinite=infinite, layouts=layouts[number])
            for number, each in read.items()
        }
        self.layout = max(map(len, layouts))
        """How often the data has been resharded. Positions from before that do not fit."""
        self._unread: list[Mapping[str, Any]] = [{}] * len(corpora)
        """The loaded position of each source, saved again unchanged if it is not read. Empty means its beginning."""
        self._seq_len = seq_len
        self._padding_ids = min(PADDING_IDS, getattr(tokenizer, "get_vocab_size", lambda: PADDING_IDS)())
        self._shard = shard
        self.num_shards = num_shards
        self._draws = 0
        self._resumed = False
        self.left_out = SkippedRows(workers)
        self.warnings = RowWarnings(workers)
        self.manifest = ""
        """Name of the data manifest that lists the files, if there is one."""
        self.crash_marker_folder: Path | None = None
        """Folder in which each process records the row that it is tokenizing, so that the record survives a crash."""

    @property
    def corpora(self) -> list[Corpus | IndexedCorpus | None]:
        """The documents of each source; None if it is not read."""
        return [self._sources[n].corpus if n in self._sources else None for n in range(len(self._unread))]

    def corpus_of_position(self, corpus: Corpus | IndexedCorpus, position: Mapping[str, Any]) -> Corpus | IndexedCorpus:
        """Return the documents that a source's position counts. A subclass may know of others than ``corpus``."""
        return corpus

    def pad_last_pieces(self) -> None:
        """Pad the trailing tokens of each source to a sample instead of dropping them. Call it before iterating."""
        for source in self._sources.values():
            source.pads_last_piece = True

    def limit_documents(self, count: int) -> None:
        """Pad each sample once it has this many documents. Call it before iterating."""
        for source in self._sources.values():
            source.max_documents = count

    def filled(self, batch: Sample | None, size: int) -> Sample:
        """Add samples of padding to a batch, or to none, until it has ``size`` samples."""
        if batch is None:
            return padding_samples(size, self._seq_len, self._padding_ids)
        inputs, labels = batch
        if not (missing := size - labels.numel() // self._seq_len):
            return batch
        more_inputs, more_labels = self.filled(None, missing)
        joined = {name: torch.cat([each.view(-1, self._seq_len), more_inputs[name]]) for name, each in inputs.items()}
        return joined, torch.cat([labels.view(-1, self._seq_len), more_labels])

    def padding_in(self, batch: Sample) -> int:
        """Return the tokens of a batch that are padding because the data has ended."""
        inputs, labels = batch
        return padding_at_end(inputs["positions"], labels, self._seq_len)

    def state_dict(self) -> dict[str, Any]:
        """Return the position of the next sample."""
        states = [self._sources[n].state_dict() if n in self._sources else each for n, each in enumerate(self._unread)]
        return {"draws": self._draws, "sources": states}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Resume with the sample that would have come next. Newly appended sources start at their beginning.

        Raises:
            ConfigError: a ValueError, if the data does not match the checkpoint.
        """
        states = state_dict.get("sources", [state_dict])  # older checkpoints hold the state of their only source
        require_sources(len(states), len(self._unread))
        self._unread = [*states, *[{}] * (len(self._unread) - len(states))]
        for number, source in self._sources.items():
            if position := self._unread[number]:
                source.corpus = self.corpus_of_position(source.corpus, position)
            source.load_state_dict(position)
        self._draws = state_dict.get("draws", 0)
        self._resumed = True

    def __iter__(self) -> Iterator[Sample]:
        # A second iteration starts the next epoch. But a worker that had already finished when the checkpoint was saved
        # must stay finished until the other workers finish.
        sources = self._sources.values()
        if not self._resumed and all(source.corpus.is_at_end(source.cursor) for source in sources):
            for source in sources:
                source.next_epoch()
        self._resumed = False
        return self._shard_samples()

    def _shard_samples(self) -> Iterator[Sample]:
        """Yield the samples of this shard or, in a worker process, this worker's share of them."""
        shard = self._shard
        num_shards = self.num_shards
        worker = 0
        if (info := get_worker_info()) is not None:
            # Keeps a rank's documents the same whatever the number of workers.
            shard = shard + num_shards * info.id
            num_shards = num_shards * info.num_workers
            worker = info.id
        folder = self.crash_marker_folder
        streams = {}
        marker = None if folder is None else CrashMarker(folder / f"{shard}_{worker}")
        for number in self._weights:
            on_skip = functools.partial(self._skip, worker, number)
            reader = Reader(
                shard=shard,
                num_shards=num_shards,
                crash_marker=marker,
                on_skip=on_skip,
                on_warning=functools.partial(self.warnings.add, worker),
            )
            streams[number] = self._sources[number].samples(reader)
        try:
            while unfinished := [number for number in streams if not self._has_ended(number)]:
                if (sample := next(streams[self._draw(unfinished, shard)], None)) is not None:
                    yield sample
        finally:
            if marker is not None:
                marker.close()

    def _has_ended(self, number: int) -> bool:
        source = self._sources[number]
        return not source.infinite and source.corpus.is_at_end(source.cursor)

    def _draw(self, sources: list[int], shard: int) -> int:
        """Choose the source of the next sample."""
        point = (self._draws * GOLDEN_RATIO + shard * SQRT_2) % 2**64 / 2**64
        self._draws += 1
        *bounds, total = itertools.accumulate(self._weights[number] for number in sources)
        return sources[bisect.bisect_right(bounds, point * total)]

    def _skip(self, worker: int, source: int, row: int, why: str) -> None:
        self.left_out.add(worker, source * ROWS_PER_SOURCE + row, why)

    def places_between(self, start: Sequence[Mapping[str, Any]], end: Sequence[Mapping[str, Any]]) -> list[str]:
        """Name the stretch of each source that lies between two positions, given as the states of all workers."""
        places = []
        for number, source in self._sources.items():
            first, last = ([_cursor(state, number) for state in states] for states in (start, end))
            if first != last:
                places.append(source.corpus.stretch(min(first), max(last)))
        return places

    def why(self, row: int) -> str:
        """Return the location and the defect of a row from the last ``left_out.take()``."""
        return self.left_out.reasons.get(row, f"document {row % ROWS_PER_SOURCE} is unusable")


def _cursor(state: Mapping[str, Any], source: int) -> Cursor:
    states = state.get("sources", [state])
    return Cursor.of(states[source] if source < len(states) else {})
