"""The options of a ``local_text`` dataloader as a checked list of sources."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Generator, Sequence

from monarch_titan.data.documents import DATASET_PATH
from monarch_titan.data.text_files import TO_CHANGE_DATA, Corpus
from monarch_titan.errors import ConfigError
from monarch_titan.options.data import Source
from monarch_titan.options.given import require

SOURCES = "dataloader.sources"


def open_sources(
    path: str | None,
    encoding: str,
    sources: Sequence[Source],
    *,
    vocab_size: int | None = None,
    eos_id: int | None = None,
) -> list[Corpus]:
    """Return a corpus for each of ``sources`` or, without any, for ``path``. Raises ConfigError and OSError."""
    check_options(path, encoding, sources)
    if not sources:
        return [Corpus(path, encoding, vocab_size=vocab_size, eos_id=eos_id)]
    return [
        Corpus(
            source.path,
            source.encoding or encoding,
            option=f"{SOURCES}.{number}.path",
            dtype=source.dtype,
            vocab_size=vocab_size,
            eos_id=eos_id,
        )
        for number, source in enumerate(sources)
    ]


def check_options(path: str | None, encoding: str, sources: Sequence[Source]) -> None:
    """Raise ConfigError for a wrong encoding or weight. No file is read."""
    _check_encoding("dataloader.encoding", encoding)
    if not sources:
        return
    require(path is None, DATASET_PATH, 'be unset or "null" if there are sources', path)
    for number, source in enumerate(sources):
        option = f"{SOURCES}.{number}"
        require(0 <= source.weight < math.inf, f"{option}.weight", "be finite and at least 0", source.weight)
        _check_encoding(f"{option}.encoding", source.encoding or encoding)
    weights = [source.weight for source in sources]
    require(any(weights), SOURCES, "have a weight greater than 0", weights)


def _check_encoding(option: str, encoding: str) -> None:
    try:
        "a".encode(encoding)
    except (LookupError, ValueError):
        require(False, option, "be an encoding that Python knows, such as cp1252", encoding)


def check_files(path: str | None, encoding: str, sources: Sequence[Source], vocab_size: int | None = None) -> None:
    """Raise ConfigError if a file is unreadable, looks unusable as a whole, or belongs to two sources."""
    with _readable(SOURCES if sources else DATASET_PATH):
        corpora = open_sources(path, encoding, sources, vocab_size=vocab_size)
    owners: dict[str, str] = {}
    for corpus in corpora:
        option = corpus.options.option
        with _readable(option):
            corpus.check()
        for file in corpus.files:
            if (owner := owners.setdefault(os.path.abspath(file.path), option)) != option:
                raise corpus.options.error(f"share no file with {owner}", repr(file.path))


@contextlib.contextmanager
def _readable(option: str) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{option} must be readable, got {error.filename!r}: {error.strerror}.") from error


def require_sources(saved: int, present: int) -> None:
    """Raise ConfigError if sources were removed since a checkpoint."""
    if present < saved:
        raise ConfigError(
            f"{SOURCES} must begin with the {saved} sources of the checkpoint, got {present} "
            f"(to stop reading one, set its weight to 0; {TO_CHANGE_DATA})."
        )
