"""Positions in a stream: those that datasets 4 has saved, for datasets 5, and the one before the last row.

A position is a chain of states, one for each stage of the stream. The innermost has a file and a row. datasets 5 has
two more stages in the chain: one that cuts tables into rows, which datasets 4 has only if the columns' types are
declared, and one that takes every n-th row, if the readers do not divide the files.
"""

from __future__ import annotations

import copy
from typing import Any, TypeAlias

from monarch_titan.errors import ConfigError

_State: TypeAlias = dict[str, Any]

_INNER = "examples_iterable"
_FILE = "shard_idx"
_ROW = "shard_example_idx"

_AGAIN = "repeats_row"
_CHUNKS = "num_chunks_since_previous_state"

_CUTTING = "RebatchedArrowExamplesIterable"
_STEPPING = "StepExamplesIterable"


def before_last_row(state: _State) -> _State:
    """Return a position that repeats its last row. Only the stream that loads it knows how far back that is."""
    return state | {_AGAIN: True}


def install_stream_migration() -> None:
    """Let a streaming dataset load a position of datasets 4. It raises ConfigError for one that cannot fit."""
    import datasets

    original = datasets.IterableDataset.load_state_dict
    if original.__module__ == __name__:
        return

    def load_state_dict(self: Any, state_dict: _State) -> None:
        state_dict = copy.deepcopy(state_dict)
        saved = _chain(state_dict)
        if state_dict.pop(_AGAIN, False) and _is_plain(saved):
            _step_back(self, saved)
        own = _chain(self.state_dict())
        if _is_plain(saved) and _is_plain(own) and _kinds(saved) != _kinds(own):
            # A position in whole files that were read by tables fits, unless their number has changed.
            has_other_files = saved[0].get("previous_state") and _CUTTING in _kinds(own)
            is_upgrade = _STEPPING not in _kinds(saved) and int(datasets.__version__.partition(".")[0]) >= 5
            if has_other_files or not is_upgrade:
                raise ConfigError(
                    f"datasets {datasets.__version__} cannot read this position in a stream: resume with the version "
                    "and the files that it was saved with, or add 'dataloader' to checkpoint.exclude_from_loading."
                )
            split = self._distributed if _STEPPING in _kinds(own) else None
            reader, readers = (split.rank, split.world_size) if split else (0, 1)
            state_dict = state_dict | {_INNER: _at_row(own, saved[-1], reader, readers)}
        original(self, state_dict)

    datasets.IterableDataset.load_state_dict = load_state_dict


def _step_back(stream: Any, chain: list[_State]) -> None:
    """Move a position back by one of its reader's rows."""
    import numpy

    files = stream._ex_iterable
    if stream.epoch:
        files = files.shuffle_data_sources(numpy.random.default_rng(stream.epoch))
    readers = stream._distributed.world_size if stream._distributed else 1
    place = chain[-1]
    if files.num_shards % readers == 0:  # each reader has its own files, and reads them by rows or by tables
        place[_ROW] -= 1
        if chain[0].get(_CHUNKS):
            chain[0][_CHUNKS] -= 1
    elif place[_FILE] < files.num_shards:  # after the last file, the position does not tell whose turn it is
        place[_ROW] -= readers
        while place[_ROW] < 0:
            place[_FILE] -= 1
            place[_ROW] += sum(1 for _ in files.shard_data_sources(files.num_shards, place[_FILE]))


def _chain(state: _State) -> list[_State]:
    """Return the states of the stages, from the outermost."""
    inner = state.get(_INNER)
    return [inner, *_chain(inner)] if inner else []


def _kinds(chain: list[_State]) -> list[str]:
    """Return the classes of the stages around the one that reads the files."""
    return [stage.get("type", "") for stage in chain[:-1]]


def _is_plain(chain: list[_State]) -> bool:
    """Return whether a stream is as it was loaded and split, without a user's further stages."""
    return bool(chain) and _ROW in chain[-1] and set(_kinds(chain)) <= {_CUTTING, _STEPPING}


def _at_row(own: list[_State], place: _State, reader: int, readers: int) -> _State:
    """Return a chain like ``own`` that continues at a file's row. datasets 4 stops only after a row for each reader."""

    def at(row: int) -> _State:
        state = place | {_ROW: row}
        if _STEPPING not in _kinds(own):
            return state
        return {_INNER: state, "stepped": (row - place[_ROW]) % readers, "type": _STEPPING}

    if _CUTTING not in _kinds(own):
        return at(place[_ROW])
    # Without declared types, the stream is read by rows, from the inner state. With them it is read by tables, from
    # previous_state: that is the file's beginning, after which this reader's rows are skipped.
    first = (reader + place[_ROW]) % readers
    return own[0] | {
        _INNER: at(place[_ROW]),
        "previous_state": at(0),
        _CHUNKS: len(range(first, place[_ROW], readers)),
        "cropped_chunk_length": 0,
    }
