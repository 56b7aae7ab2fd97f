"""Documents, the blocks in which files yield them, and the checks that identify unusable ones."""

from __future__ import annotations

import codecs
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from monarch_titan.data.content import bom_encoding
from monarch_titan.errors import ConfigError

if TYPE_CHECKING:
    import numpy

DATASET_PATH = "dataloader.dataset_path"


@dataclass(frozen=True, slots=True)
class Unusable:
    """A document that cannot be used for training."""

    where: str
    why: str
    broken: bool = True
    """Whether the document is malformed rather than empty. Many datasets contain empty documents."""

    def __str__(self) -> str:
        return f"{self.where} {self.why}"


Tokens: TypeAlias = "list[numpy.ndarray]"
"""Token ids, int64, with one array for each stretch in which a token predicts the next."""

Document: TypeAlias = "str | Tokens | Unusable"


@dataclass(frozen=True, kw_only=True, slots=True)
class ReadOptions:
    """The settings for reading the files of one source."""

    option: str
    """The option that names the files, for messages."""
    encoding: str
    dtype: str | None = None
    vocab_size: int | None = None
    eos_id: int | None = None

    def error(self, rule: str, value: object) -> ConfigError:
        """Return the error for a file or a source that is unusable as a whole."""
        return ConfigError(f"{self.option} must {rule}, got {value}.")


@dataclass(frozen=True, slots=True)
class Block:
    """Consecutive documents of one file that are in memory together."""

    documents: int
    read: Callable[[int], Document]
    """Returns the document at an index of the block."""
    lines: int = 0
    """Lines of the file that the block covers, if messages name lines."""


class DataFile(Protocol):
    """A file as a sequence of blocks. Opening it takes a time that does not depend on its size."""

    blocks: int | None
    """Number of blocks; None for a stream, whose blocks must be read in order."""

    def block(self, index: int, line: int | None = None) -> Block | None:
        """Return a block, or None after a stream's last one. ``line`` is the number of earlier lines, if known."""

    def check(self) -> None:
        """Sample the file, and raise ConfigError if all of it looks unusable."""


def decode(content: bytes, encoding: str, where: str, *, whole: bool = True) -> str | Unusable:
    """Decode bytes. Unless ``whole`` is set, the last character may be truncated."""
    encoding = bom_encoding(content) or encoding
    try:
        text = codecs.getincrementaldecoder(encoding)().decode(content, final=whole)
    except UnicodeDecodeError as error:
        line, byte = len(content[: error.start + 1].splitlines()), content[error.start]
        location = f" in line {line}" if len(content.splitlines()) > 1 else ""
        return Unusable(
            where, f"is not {encoding} (byte 0x{byte:02x}{location}): name its encoding in dataloader.encoding"
        )
    except UnicodeError:  # UTF-16 or UTF-32 without a byte order mark
        return Unusable(where, f"is not {encoding}: name its encoding in dataloader.encoding")
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")  # the same tokens on every platform
    if "\0" in text:
        return Unusable(where, "has NUL characters, which suggests another encoding: name it in dataloader.encoding")
    return text


def valid_text(text: object, where: str) -> str | Unusable:
    """Validate the text of a document."""
    if isinstance(text, Unusable):
        return text
    if not isinstance(text, str):
        return Unusable(where, f'has no string in "text" but {json.dumps(text, default=str)[:80]}')
    if not text.strip():
        return Unusable(where, "is empty", broken=False)
    # JSON can escape half of a surrogate pair, which no tokenizer can encode.
    return text.encode(errors="replace").decode()


def parse_json_line(content: bytes, where: str) -> str | Unusable:
    """Return the field "text" of one line of JSON."""
    line = decode(content, "utf-8", where)
    if isinstance(line, Unusable):
        return line
    try:
        document: Any = json.loads(line)
    except (ValueError, RecursionError):  # an integer can be too long, too
        return Unusable(where, f"is not JSON: {line.strip()[:80]!r}")
    if not isinstance(document, dict) or "text" not in document:
        return Unusable(where, f'is not a JSON object with a field "text": {line.strip()[:80]!r}')
    return valid_text(document["text"], where)
