"""Documents, the blocks in which files yield them, and the checks that identify unusable ones."""

from __future__ import annotations

import codecs
import itertools
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, TypeAlias

from monarch_titan.data.chat_messages import NotForTraining
from monarch_titan.data.chat_rows import (
    MESSAGE_LISTS,
    MESSAGES,
    ChatRow,
    chat_field,
    is_message_list,
    other_fields,
    read_chat,
)
from monarch_titan.data.decompression import MAX_BAD_SHARE, REPLACEMENT, UTF_8, bom_encoding
from monarch_titan.errors import ConfigError

if TYPE_CHECKING:
    import numpy

DATASET_PATH = "dataloader.dataset_path"

CHAT_TEMPLATE = "torchtitan.chat_template"

TO_CHANGE_DATA = "to change data, set checkpoint.exclude_from_loading to ['dataloader']"

ANSWER_MARK = "answer_mark"
"""The variable that a chat template renders at both ends of each ``{% generation %}`` block."""

MOST_SKIPPED = 0.02
"""The share of a new source's checked rows that may be unusable."""

IGNORED = -100
"""The label of a position that does not count in the loss."""

MAX_WARNINGS = 64
"""The maximum number of distinct warnings that are reported about the rows of a source."""


LONGEST_DOCUMENT = 2**28
"""Bytes of a line of JSON, or characters in a row of a table, above which a document is unusable."""

CHUNK = 2**15
"""Bytes or characters of a long document that are tokenized at once. Positions in checkpoints depend on it."""

WORD_END = re.compile(r"(?<=\w)\W")

CONTEXT = 2**8
"""Characters on each side of a cut that decide whether a token crosses it, if those before it have a word's end."""

LONGEST_RUN = 8000
"""Otherwise, the characters that are searched for one. They lie within the chunk before the cut."""

TOKEN_BYTES = 8
"""The bytes that a token counts as. Most tokenizers have about 4."""


@dataclass(frozen=True, slots=True)
class UnusableDocument:
    """A document that cannot be used for training."""

    where: str
    why: str
    broken: bool = True
    """False if it is empty, or if its own label or weights exclude it. Many datasets have such rows."""
    is_chat: bool = False
    is_too_long: bool = False
    """Whether it is a chat that a longer sequence would hold."""
    is_damage: bool = False
    """Whether it stands for the unreadable rest of a stream."""

    @property
    def is_unwanted(self) -> bool:
        """Whether it is a chat that its own label or weights exclude."""
        return self.is_chat and not self.broken

    def __str__(self) -> str:
        return f"{self.where} {self.why}"


Tokens: TypeAlias = "list[numpy.ndarray]"
"""Token ids, int64, with one array for each stretch in which a token predicts the next."""


@dataclass(frozen=True, slots=True)
class LabelledIds:
    """A row of tokens of which only some count in the loss. Like a chat, it is never cut."""

    where: str
    inputs: numpy.ndarray
    labels: numpy.ndarray
    done = 1
    """As in ``LabelledChat``: it is one sequence."""

    def fitted(self, seq_len: int) -> LabelledIds | UnusableDocument:
        if len(self.inputs) <= seq_len:
            return self
        why = f"has labels for {len(self.inputs)} tokens, more than training.seq_len ({seq_len})"
        return UnusableDocument(self.where, why, is_too_long=True)


Document: TypeAlias = "str | ChatRow | Tokens | LabelledIds | UnusableDocument"


class TextChunk(NamedTuple):
    """A stretch of a long text, and the text around it. That is empty at the ends of the document."""

    before: str
    text: str
    after: str
    mended: str = ""
    """Its place, if it had bytes that are no characters."""


class DocumentChunks(Protocol):
    """A document as one or more chunks."""

    @property
    def chunk_size(self) -> int:
        """The bytes that a chunk counts as."""

    def count(self, present: int, limit: int) -> int:
        """Count the chunks up to a limit. A stream forgets those before ``present``."""

    def read(self, index: int) -> Document | TextChunk: ...


class FileChunks(DocumentChunks, Protocol):
    """A file that is one document."""

    def where(self, index: int) -> str:
        """Name the place of a chunk in its file."""


class SourceRules(NamedTuple):
    """The rules that a source keeps for the whole run, because its positions depend on them."""

    order: Literal["shuffled", "files", ""] = ""
    """Empty in a source that was begun before version 0.9.0. That follows its files in the first epoch, and shuffles
    the later ones. It also adds BOS and EOS to each text, prefers a column of text to ``input_ids``, and reads no
    card."""
    seed: int = 0
    buffer: int = 0
    """The bytes of a stream that are shuffled together."""
    block: int = 0
    """The bytes that are read at once from its largest table, array or plain file."""


EARLIER_RULES = SourceRules()


@dataclass(frozen=True, kw_only=True, slots=True)
class ReadOptions:
    """The settings for reading the files of one source."""

    option: str = DATASET_PATH
    """The option that names the files, for messages."""
    encoding: str = UTF_8
    dtype: str | None = None
    field: str | None = None
    """The user's ``text_field``."""
    rules: SourceRules = EARLIER_RULES
    chats: bool = True
    """Whether rows with messages are read. A source that an older version has begun keeps skipping them."""
    skips_incomplete: bool = True
    """Whether a chat is skipped if the template leaves out one of its texts. A source that version 0.3.0 has begun
    may have no other chats, so it trains them with a warning."""
    reads_separator: bool = False
    """Whether an EOS token that precedes the documents of a token file is also their first input."""
    vocab_size: int | None = None
    eos_id: int | None = None
    run_folder: str | None = None
    """The run's ``dump_folder``, which is never data."""
    on_unused: Callable[[list[str]], None] | None = None
    """Called with the other fields of each row that is read as plain text, unless they are empty."""

    @property
    def text_field(self) -> str:
        return self.field or "text"

    @property
    def held_out(self) -> bool:
        """Whether the files are for validation."""
        return self.option.startswith("validator.")

    def beside(self, name: str) -> str:
        """Return the full name of another option in the same table."""
        return f"{self.option.rpartition('.')[0]}.{name}"

    def chat_field(self, fields: Collection[str]) -> str | None:
        """Return the field with the answers of a chat, unless the options ask for another field."""
        return chat_field(fields) if self.chats and self.text_field in ("text", MESSAGES) else None

    @property
    def field_remedy(self) -> str:
        """The advice for rows that have neither the field of the text nor the shape of a chat."""
        pairs = 'call a question and its answer "prompt" and "completion"'
        return f"{pairs}, or name a field with a whole document or chat in {self.beside('text_field')}"

    def error(self, rule: str, value: object) -> ConfigError:
        """Return the error for a file or a source that is unusable as a whole."""
        return ConfigError.must(self.option, rule, value)


@dataclass(frozen=True, slots=True)
class DocumentBlock:
    """Consecutive documents of one file that are in memory together."""

    documents: int
    read: Callable[[int], Document]
    """Returns the document at an index of the block."""
    lines: int = 0
    """Lines of the file that the block covers, if messages name lines."""
    place: tuple[float, float] = (0.0, 1.0)
    """Its beginning and end, as shares of the file. In a stream, they are estimates."""
    sizes: Callable[[], Sequence[int]] | None = None
    """Returns the bytes that each document counts as, if that is known."""
    where: Callable[[int], str] = lambda _: "start"
    """Names the place of a document in its file."""
    memory: int = 0
    """Its bytes, in a stream."""

    def document_sizes(self) -> Sequence[int]:
        return [0] * self.documents if self.sizes is None else self.sizes()


class DataFile(Protocol):
    """A file as a sequence of blocks. Opening it takes a time that does not depend on its size."""

    blocks: int | None
    """Number of blocks; None for a stream, whose blocks must be read in order."""

    @property
    def damage(self) -> str:
        """The reason why a stream has ended early, once that point has been read."""
        return ""

    def block(self, index: int, line: int | None = None) -> DocumentBlock | None:
        """Return a block, or None after a stream's last one. ``line`` is the number of earlier lines, if known."""

    def blocks_between(self, low: float, high: float) -> range:
        """Return at least the blocks whose ``place`` touches a stretch of the file, unless that is a stream."""
        return range(self.blocks or 0)

    def check(self) -> None:
        """Sample the file, and raise ConfigError if all of it looks unusable."""


def blocks_of(file: DataFile) -> Iterator[DocumentBlock]:
    """Yield the blocks of a file in its order."""
    line = 0
    for index in itertools.count() if file.blocks is None else range(file.blocks):
        if (block := file.block(index, line)) is None:
            return
        yield block
        line += block.lines


def decode(content: bytes, encoding: str, where: str, *, whole: bool = True) -> str | UnusableDocument:
    """Decode bytes. Unless ``whole`` is set, the last character may be truncated."""
    encoding = bom_encoding(content) or encoding
    try:
        text = codecs.getincrementaldecoder(encoding)().decode(content, final=whole)
    except UnicodeDecodeError as error:
        line = len(content[: error.start + 1].splitlines())
        byte = content[error.start]
        location = f" in line {line}" if len(content.splitlines()) > 1 else ""
        return UnusableDocument(
            where, f"is not {encoding} (byte 0x{byte:02x}{location}): name its encoding in dataloader.encoding"
        )
    except UnicodeError:  # UTF-16 or UTF-32 without a byte order mark
        return UnusableDocument(where, f"is not {encoding}: name its encoding in dataloader.encoding")
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")  # the same tokens on every platform
    if "\0" in text:
        return UnusableDocument(
            where, "has NUL characters, which suggests another encoding: name it in dataloader.encoding"
        )
    return text


def lenient_text(content: bytes) -> str:
    """Decode UTF-8 as ``read_text`` does, however many bad bytes it has."""
    return _plain(content.decode(errors="replace"))


def _plain(text: str) -> str:
    return text.replace("\0", REPLACEMENT).replace("\r\n", "\n").replace("\r", "\n")


class MendedText(str):
    """A plain text in which a few bytes were no characters. ``where`` names its file."""

    where: str
    defect: UnusableDocument
    """The result of a strict reading."""


def read_text(content: bytes, encoding: str, where: str) -> str | UnusableDocument:
    """Decode a plain text. A bad byte costs one character, but many of them mean that the encoding is another one."""
    if not isinstance(text := decode(content, encoding, where), UnusableDocument):
        return valid_text(text, where)
    replaced = content.decode(bom_encoding(content) or encoding, errors="replace").replace("\0", REPLACEMENT)
    if replaced.count(REPLACEMENT) > max(1, MAX_BAD_SHARE * len(replaced)):
        return text
    mended = MendedText(_plain(replaced))
    mended.where = where
    mended.defect = text
    return mended


def too_long(where: str) -> UnusableDocument:
    return UnusableDocument(where, f"is longer than the limit of {LONGEST_DOCUMENT >> 20} MiB for a document")


def valid_text(text: object, where: str, field: str = "text") -> str | UnusableDocument:
    """Validate the text of a document."""
    if isinstance(text, UnusableDocument):
        return text
    if not isinstance(text, str):
        return UnusableDocument(where, f'has no string in "{field}" but {json.dumps(text, default=str)[:80]}')
    if not text.strip():
        return UnusableDocument(where, "is empty", broken=False)
    # JSON can escape half of a surrogate pair, which no tokenizer can encode.
    return text.encode(errors="replace").decode()


def read_row(row: Mapping[str, Any], where: str, options: ReadOptions) -> str | ChatRow | UnusableDocument | None:
    """Return the text or the chat in a row of any format, or None if it has no field for either."""
    field = options.text_field
    if not row.get(field) and (answers := _answer_field(row, options)):
        field = answers
    elif field not in row:
        return None
    elif not (options.chats and _holds_messages(row[field], options)):
        if options.on_unused is not None:
            options.on_unused(list(other_fields(row, field)))
        return valid_text(row[field], where, field)
    try:
        return read_chat(row, field, where)
    except ValueError as error:
        return UnusableDocument(where, str(error), broken=not isinstance(error, NotForTraining), is_chat=True)


def _answer_field(row: Mapping[str, Any], options: ReadOptions) -> str | None:
    """Return the field with a chat's answers, preferring fields that have a value.

    In a table that mixes shapes of chats, each row also has the empty fields of the other shapes.
    """
    filled = [name for name, value in row.items() if (is_message_list(value) if name in MESSAGE_LISTS else value)]
    return options.chat_field(filled) or options.chat_field(row)


def _holds_messages(value: object, options: ReadOptions) -> bool:
    if isinstance(value, list):
        return any(isinstance(each, dict) for each in value) or is_message_list(value)
    # In a source that version 0.3.0 has begun, JSON text in this field is plain text, and positions count its tokens.
    return options.skips_incomplete and options.text_field != "text" and is_message_list(value)


def parse_json_line(content: bytes, where: str, options: ReadOptions) -> str | ChatRow | UnusableDocument:
    """Return the text or the chat in one line of JSON."""
    if len(content) > LONGEST_DOCUMENT:
        return too_long(where)
    line = decode(content, "utf-8", where)
    field = options.text_field
    if isinstance(line, UnusableDocument):
        return line
    try:
        document: Any = json.loads(line)
    except (ValueError, RecursionError):  # an integer can be too long, too
        return UnusableDocument(where, f"is not JSON: {line.strip()[:80]!r}")
    if isinstance(document, dict) and (row := read_row(document, where, options)) is not None:
        return row
    remedy = f" ({options.field_remedy})" if isinstance(document, dict) else ""
    return UnusableDocument(where, f'is not a JSON object with a field "{field}": {line.strip()[:80]!r}{remedy}')
