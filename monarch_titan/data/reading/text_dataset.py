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
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils.data import IterableDataset, get_worker_info

from monarch_titan.data.reading.dealers import DocumentDealer, SourceFiles
from monarch_titan.data.reading.lanes import dealer_of
from monarch_titan.data.reading.long_documents import Tokenizer
from monarch_titan.data.reading.packing import (
    PackedSource,
    ReaderIdentity,
    Sample,
    SuspectAhead,
    padding_at_end,
    padding_samples,
)
from monarch_titan.data.reading.read_ahead import read_ahead
from monarch_titan.data.reading.skipped_rows import CrashMarker, RowWarnings, SkippedRows
from monarch_titan.data.reading.span_reader import evenly_spread
from monarch_titan.data.reading.text_files import Corpus
from monarch_titan.data.sources import require_sources

MOST_TOKENS_AHEAD = 2**19

PADDING_IDS = 256
"""Padding has the lowest ids, which every model has."""

ROWS_PER_SOURCE = 10**12
"""Offset between the numbers under which the skipped rows of two sources are reported."""


class _Drawn(NamedTuple):
    """A sample, or None at the end of the data, and what has changed in the position since the sample before."""

    sample: Sample | None
    draws: int
    sources: dict[int, dict[str, Any]]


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
        reads_ahead: whether a thread of this process reads the next samples. The position stays that of the last
            sample that was handed out.
    """

    def __init__(
        self,
        corpus: Corpus | DocumentDealer | Sequence[Corpus | DocumentDealer | None],
        tokenizer: Tokenizer,
        *,
        seq_len: int,
        weights: Sequence[float] = (),
        shard: int = 0,
        num_shards: int = 1,
        infinite: bool = False,
        workers: int = 0,
        reads_ahead: bool = False,
    ) -> None:
        corpora = corpus if isinstance(corpus, Sequence) else [corpus]
        self._weights = {number: weight for number, weight in enumerate(weights or [1.0] * len(corpora)) if weight}
        read = {number: each for number, each in enumerate(corpora) if each is not None and number in self._weights}
        dealers = {n: dealer_of(each, seq_len) if isinstance(each, Corpus) else each for n, each in read.items()}
        self._sources = {n: PackedSource(each, tokenizer, seq_len, infinite=infinite) for n, each in dealers.items()}
        self.layout = 0
        """How often the data has been resharded. Positions from before that do not fit."""
        self._unread: list[Mapping[str, Any]] = [{}] * len(corpora)
        """The loaded position of each source, saved again unchanged if it is not read. Empty means its beginning."""
        self._seq_len = seq_len
        self._padding_ids = min(PADDING_IDS, getattr(tokenizer, "get_vocab_size", lambda: PADDING_IDS)())
        self._shard = shard
        self.num_shards = num_shards
        self._draws = 0
        self._resumed = False
        self._reads_ahead = reads_ahead
        self._thread: ThreadPoolExecutor | None = None
        self._handed_out: dict[str, Any] = {}
        """The position, while the sources are ahead of it."""
        self.left_out = SkippedRows(workers)
        self.warnings = RowWarnings(workers)
        self.manifest = ""
        """Name of the data manifest that lists the files, if there is one."""
        self.crash_marker_folder: Path | None = None
        """Folder in which each process records the row that it is tokenizing, so that the record survives a crash."""

    @property
    def corpora(self) -> list[SourceFiles | None]:
        """The documents of each source; None if it is not read."""
        return [self._sources[n].dealer.corpus if n in self._sources else None for n in range(len(self._unread))]

    def dealer_of_position(self, dealer: DocumentDealer, position: Mapping[str, Any]) -> DocumentDealer:
        """Return the dealer that has saved a source's position. A subclass may know of others than ``dealer``."""
        return dealer

    def share_damage(self, folder: Path) -> None:
        """Count the damaged files that any reader of a run has met. Call it before iterating."""
        for corpus in self.corpora:
            if isinstance(corpus, Corpus):
                corpus.damage_folder = folder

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
        if self._thread is not None:
            return self._handed_out | {"sources": list(self._handed_out["sources"])}
        states = [self._sources[n].state_dict() if n in self._sources else each for n, each in enumerate(self._unread)]
        return {"draws": self._draws, "sources": states}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Resume with the sample that would have come next. Newly appended sources start at their beginning.

        Raises:
            ConfigError: a ValueError, if the data does not match the checkpoint.
        """
        self._stop_reading_ahead()
        self._load(state_dict)
        self._resumed = True

    def _load(self, state_dict: Mapping[str, Any]) -> None:
        states = state_dict.get("sources", [state_dict])  # older checkpoints hold the state of their only source
        require_sources(len(states), len(self._unread))
        self._unread = [*states, *[{}] * (len(self._unread) - len(states))]
        for number, source in self._sources.items():
            if position := self._unread[number]:
                source.dealer = self.dealer_of_position(source.dealer, position)
            source.load_state_dict(position)
        self._draws = state_dict.get("draws", 0)

    def __iter__(self) -> Iterator[Sample]:
        # A second iteration starts the next epoch. But a worker that had already finished when the checkpoint was saved
        # must stay finished until the other workers finish.
        self._stop_reading_ahead()
        dealers = [source.dealer for source in self._sources.values()]
        if not self._resumed and all(dealer.is_at_end for dealer in dealers):
            for dealer in dealers:
                dealer.next_epoch()
        self._resumed = False
        if self._reads_ahead and get_worker_info() is None:
            return self._samples_of_thread()
        return (sample for sample, _ in self._shard_samples() if sample is not None)

    def _samples_of_thread(self) -> Iterator[Sample]:
        """Yield what a thread has read. Only the iterator refers to that, so both go without a garbage collection."""
        while True:
            self._stop_reading_ahead()
            position = self._handed_out = self.state_dict()
            thread = self._thread = ThreadPoolExecutor(1, "read-ahead")
            ahead = read_ahead(self._drawn(), thread, MOST_TOKENS_AHEAD // self._seq_len)
            while self._thread is thread:  # until another position is loaded
                try:
                    drawn = next(ahead)
                except SuspectAhead:
                    self._stop_reading_ahead()
                    drawn = next(self._drawn())
                position["draws"] = drawn.draws
                for number, state in drawn.sources.items():
                    position["sources"][number] = state
                if drawn.sample is None:
                    self._stop_reading_ahead()
                    return
                yield drawn.sample

    def _drawn(self) -> Iterator[_Drawn]:
        for sample, moved in self._shard_samples():
            yield _Drawn(sample, self._draws, {number: self._sources[number].state_dict() for number in moved})

    def _stop_reading_ahead(self) -> None:
        if self._thread is not None:
            self._thread.shutdown(cancel_futures=True)
            self._thread = None
            self._load(self._handed_out)

    def _shard_samples(self) -> Iterator[tuple[Sample | None, set[int]]]:
        """Yield the samples of this shard or worker, and then None, each with the sources that were read for it."""
        shard = self._shard
        num_shards = self.num_shards
        worker = 0
        if (info := get_worker_info()) is not None:
            shard = shard + num_shards * info.id
            num_shards = num_shards * info.num_workers
            worker = info.id
        folder = self.crash_marker_folder
        streams = {}
        marker = None if folder is None else CrashMarker(folder / f"{shard}_{worker}")
        for number in self._weights:
            on_skip = functools.partial(self._skip, worker, number)
            reader = ReaderIdentity(
                shard=shard,
                num_shards=num_shards,
                crash_marker=marker,
                on_skip=on_skip,
                on_warning=functools.partial(self.warnings.add, worker),
                is_ahead=lambda: self._thread is not None,
            )
            streams[number] = self._sources[number].samples(reader)
        moved = set()
        try:
            while unfinished := [number for number in streams if not self._has_ended(number)]:
                moved.add(number := self._draw(unfinished, shard))
                if (sample := next(streams[number], None)) is not None:
                    yield sample, moved
                    moved = set()
            yield None, moved
        finally:
            if marker is not None:
                marker.close()

    def _has_ended(self, number: int) -> bool:
        source = self._sources[number]
        return not source.infinite and source.dealer.is_at_end

    def _draw(self, sources: list[int], shard: int) -> int:
        """Choose the source of the next sample."""
        point = evenly_spread(self._draws, shard)
        self._draws += 1
        *bounds, total = itertools.accumulate(self._weights[number] for number in sources)
        return sources[bisect.bisect_right(bounds, point * total)]

    def _skip(self, worker: int, source: int, row: int, why: str) -> None:
        self.left_out.add(worker, source * ROWS_PER_SOURCE + row % ROWS_PER_SOURCE, why)

    def places_between(self, start: Sequence[Mapping[str, Any]], end: Sequence[Mapping[str, Any]]) -> list[str]:
        """Name the stretch of each source that lies between two positions, given as the states of all workers."""
        places = []
        for number, source in self._sources.items():
            first, last = ([source_state(state, number) for state in states] for states in (start, end))
            places += source.dealer.stretches(first, last)
        return places

    def why(self, row: int) -> str:
        """Return the location and the defect of a row from the last ``left_out.take()``."""
        return self.left_out.reasons.get(row, "a document is unusable")


def source_state(state: Mapping[str, Any], source: int) -> Mapping[str, Any]:
    """Return a source's part of the dataset's state, which may be empty."""
    states = state.get("sources", [state])
    return states[source] if source < len(states) else {}
