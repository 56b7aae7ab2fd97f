"""The tables ``[[data.sources]]``, which are the option ``sources`` of the dataloader of ``local_text``."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Literal

from monarch_titan.errors import ConfigError
from monarch_titan.options.given import SourcedValue, lookup, merge, nested

DType = Literal["uint16", "uint32", "int64"]

SHORT_NAME = "data.sources"
LONG_NAME = "dataloader.sources"


@dataclass(kw_only=True, slots=True)
class Source:
    """One source in a mixture of local data."""

    path: str
    """A file, a folder or a pattern such as ``tokens/train_*.bin``."""

    weight: float = 1.0
    """Share of the trained tokens, relative to the other weights. With 0, the source is not read."""

    encoding: str | None = None
    """Encoding of text without a byte order mark. Default: ``dataloader.encoding``."""

    dtype: DType | None = None
    """Type of the ids in token files that have neither a header nor an index. Default: ``dataloader.dtype``."""

    # Not in the repr, which checkpoints store: a resumed run keeps its baseline for outliers only if that is the same.
    text_field: str | None = field(default=None, repr=False)
    """Field or column with the text. Default: ``dataloader.text_field``."""


def with_dataloader_sources(given: SourcedValue) -> SourcedValue:
    """Move ``data.sources`` to ``dataloader.sources`` and select ``local_text``. Raises ConfigError if both are set."""
    data = given.value.get("data")
    if data is None or not isinstance(data.value, dict) or "sources" not in data.value:
        return given
    sources = data.value["sources"]
    loader = given.value.get("dataloader")
    if loader is not None and isinstance(loader.value, dict):
        if "sources" in loader.value and loader.value["sources"].value:
            raise ConfigError(
                "data.sources is short for dataloader.sources; set only one of them.", where=sources.where
            )
        if (dataset := loader.value.get("dataset")) is not None and dataset.value != "local_text":
            rule = 'dataloader.dataset must be "local_text" with data.sources'
            raise ConfigError(f"{rule}, got {dataset.plain()!r}.", where=dataset.where)
    tables = {name: item for name, item in given.value.items() if name != "data"}
    if others := {name: item for name, item in data.value.items() if name != "sources"}:
        tables["data"] = dataclasses.replace(data, value=others)  # a user's trainer may have such a section
    for key, value in (("dataset", "local_text"), ("dataset_path", "null")):
        default = nested(key, dataclasses.replace(sources, value=value, text=None))
        tables["dataloader"] = merge(default, tables.get("dataloader", default))
    spelled = dataclasses.replace(sources, legacy_name=SHORT_NAME)
    if isinstance(options := tables["dataloader"].value, dict):
        tables["dataloader"] = dataclasses.replace(tables["dataloader"], value=options | {"sources": spelled})
    return dataclasses.replace(given, value=tables)


def as_spelled(text: str, given: SourcedValue) -> str:
    """Return a message with the user's name for the sources."""
    if getattr(lookup(given, LONG_NAME), "legacy_name", "") != SHORT_NAME:
        return text
    return re.sub(rf"(?<![\w.]){re.escape(LONG_NAME)}", SHORT_NAME, text)


@contextlib.contextmanager
def spelling_of(given: SourcedValue) -> Generator[None]:
    """Apply ``as_spelled`` to a ConfigError."""
    try:
        yield
    except ConfigError as error:
        error.args = (as_spelled(str(error), given),)
        raise
