"""Completes the run's record for each checkpoint: the tokens so far, and why the run has ended."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import TypeAlias

from monarch_titan.checkpoints.folder.run_record import EndCause, MakeUp, RunRecord
from monarch_titan.rank.global_request import Requests
from monarch_titan.rank.missed_steps import MakeUpSteps
from monarch_titan.rank.state_parts import StatePart, StateScope, attribute
from monarch_titan.rank.step_clock import StepClock
from monarch_titan.titan.contract import TitanOptions
from monarch_titan.training.batches.replica_data import ReplicaData

TokensByReader: TypeAlias = Mapping[str, list[int]]
"""A data-parallel rank -> the tokens that it has read from each source."""


class RunRecorder:
    """Counts on from the record of a start, by the batches that are in the weights."""

    def __init__(
        self,
        start: RunRecord,
        options: TitanOptions,
        clock: StepClock,
        make_up: MakeUpSteps,
        requests: Requests,
        data: ReplicaData,
    ) -> None:
        self._start = start
        self._clock = clock
        self._make_up = make_up
        self._requests = requests
        self._data = data
        self._step_tokens = options.step_batch * options.seq_len if options.is_language_model else 0
        self._step_batches = options.step_batches
        self._is_padded = not options.data.infinite
        self._offset = start.tokens or 0
        """The tokens in the weights, less those of the batches that the data has counted."""

    def parts(self) -> list[StatePart]:
        return [attribute("token_offset", StateScope.SHARED, self, "_offset")]

    def note_loaded(self, own: RunRecord | None) -> None:
        """Note that a checkpoint is loaded. ``own`` is its record if this start has saved it."""
        record = own or self._start
        self._offset = (record.tokens or 0) - self._counted()
        self._make_up.resume(record.make_up)

    def tokens(self) -> int:
        """Return the tokens in the weights. Those since the last load include the padding of data that ends."""
        return self._offset + self._counted()

    def _counted(self) -> int:
        if not (committed := self._data.committed_batches):  # a replica without peers
            return self._clock.step * self._step_tokens
        return (sum(committed) - self._data.skipped_batches) * self._step_tokens // self._step_batches

    def capture(self, *, last: bool) -> Callable[[TokensByReader], RunRecord]:
        """Return the function that gives the record of the present step, once all ranks' positions are known."""
        ended_by: EndCause = ""
        if last and self._data.ended and not self._clock.interrupted:
            ended_by = "data"
        elif last and self._requests.is_finished:
            ended_by = "callback"
        return functools.partial(self._completed, ended_by, self.tokens(), self._make_up.record())

    def _completed(self, ended_by: EndCause, tokens: int, make_up: MakeUp, by_reader: TokensByReader) -> RunRecord:
        start = dataclasses.replace(self._start, make_up=make_up)
        sources = list(start.sources)
        for number, counts in enumerate(zip(*by_reader.values(), strict=False)):
            if number < len(sources):
                sources[number] = dataclasses.replace(sources[number], tokens=sources[number].earlier + sum(counts))
        if self._is_padded and by_reader and sources:  # only the sources know how much of the batches was data
            read = sum(each.tokens for each in sources) - sum(each.tokens for each in start.sources)
            tokens = min(tokens, (start.tokens or 0) + read)
        known = None if start.tokens is None else tokens
        return dataclasses.replace(start, ended_by=ended_by, tokens=known, sources=sources)
