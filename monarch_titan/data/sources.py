"""The options of a ``local_text`` dataloader as a checked list of sources."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Generator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from monarch_titan.data.decompression import UTF_8
from monarch_titan.data.documents import TO_CHANGE_DATA, ReadOptions, SourceRules
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
from monarch_titan.options.given import require

SOURCES = "dataloader.sources"

MAX_SOURCES = 2000
"""Each process that reads keeps a few MB for each source of text."""

BUFFER = 2**26
ALL_BUFFERS = 2**28
"""The ``SourceRules.buffer`` of one source, and of all together."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ConfiguredSource:
    """One source of a configuration."""

    path: str | None
    weight: float
    options: ReadOptions


def new_rules(seed: int | None, sources: int) -> SourceRules:
    """Return the rules for each of a dataloader's new sources. Without a seed, they keep the order of their files."""
    if seed is None:
        return SourceRules("files")
    return SourceRules("shuffled", seed, min(BUFFER, ALL_BUFFERS // max(1, sources)))


def configured(path: str | None, sources: Sequence[Source], options: ReadOptions) -> list[ConfiguredSource]:
    """Return ``sources`` or, without any, ``path``. Raises ConfigError for a wrong option. No file is read.

    Args:
        options: those of ``dataset_path``, which are the defaults of the sources.
    """
    _check_encoding(options.beside("encoding"), options.encoding)
    if not sources:
        return [ConfiguredSource(path=path, weight=1.0, options=options)]
    require(path is None, options.option, 'be unset or "null" if there are sources', path)
    name = options.beside("sources")
    result = []
    require(len(sources) <= MAX_SOURCES, name, f"have at most {MAX_SOURCES} entries", len(sources))
    for number, source in enumerate(sources):
        require(0 <= source.weight < math.inf, f"{name}.{number}.weight", "be finite and at least 0", source.weight)
        given = {"encoding": source.encoding, "dtype": source.dtype, "field": source.text_field}
        own: dict[str, Any] = {key: value for key, value in given.items() if value}
        _check_encoding(f"{name}.{number}.encoding", own.get("encoding", UTF_8))
        of_source = replace(options, option=f"{name}.{number}.path", **own)
        result.append(ConfiguredSource(path=source.path, weight=source.weight, options=of_source))
    weights = [source.weight for source in sources]
    require(any(weights), name, "have a weight greater than 0", weights)
    return result


def _check_encoding(option: str, encoding: str) -> None:
    try:
        "a".encode(encoding)
    except (LookupError, ValueError):
        require(False, option, "be an encoding that Python knows, such as cp1252", encoding)


@contextlib.contextmanager
def readable(option: str) -> Generator[None]:
    """Turn an OSError into a ConfigError."""
    try:
        yield
    except OSError as error:
        name = error.filename and os.fsdecode(error.filename)
        raise ConfigError.must(option, "be readable", f"{name!r}: {error.strerror}") from error


def require_sources(saved: int, present: int) -> None:
    """Raise ConfigError if sources were removed since a checkpoint that has no data manifest."""
    if present < saved:
        raise ConfigError(
            f"{SOURCES} must begin with the {saved} sources of the checkpoint, got {present} "
            f"(to stop reading one, set its weight to 0; {TO_CHANGE_DATA}).",
            option=SOURCES,
        )
