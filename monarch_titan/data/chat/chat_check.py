"""Tries some chats of a source before a run, and describes how they are trained.

It reads up to 1,000 rows, or 2 million tokens. The source is refused if more than half of the wanted rows would be
skipped, or if more than 100 are malformed or make the template raise an error. A source that the run has not begun is
also refused if the template cannot render more than a few of its intact chats.
"""

from __future__ import annotations

import itertools
import json
from collections import Counter
from collections.abc import Iterable

from monarch_titan.data.chat.chats import ChatTokenizer, LabelledChat, label_chat
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import (
    CHAT_TEMPLATE,
    MAX_BROKEN_SHARE,
    MAX_WARNINGS,
    Document,
    ReadOptions,
    UnusableDocument,
)

CHECKED_ROWS = 1000

CHECKED_TOKENS = 2_000_000
"""Long chats end the check earlier, so that it takes seconds."""

CHECKED_SEQUENCES = 8
"""The maximum number of sequences that are checked per row."""

FEW_ROWS = 20
"""The intact chats that a template may fail to render, or a tenth of fewer rows. A source with 1% of them passes."""

SHOWN_CHARACTERS = 300
"""The maximum number of characters shown of each trained or untrained span of the sample."""


class ChatCheck:
    """The result for some rows of a source."""

    def __init__(
        self, documents: Iterable[Document], tokenizer: ChatTokenizer, seq_len: int, options: ReadOptions
    ) -> None:
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self._options = options
        self._rows = 0
        self._tokens = 0
        self._split_rows = 0
        self._skipped: list[UnusableDocument] = []
        self._unrendered: list[UnusableDocument] = []
        """The intact chats of which the template leaves out text, or on which it raises an error."""
        self._sampled: ChatCheck | None = None
        self._warnings: Counter[str] = Counter()
        self._first_rows: dict[str, str] = {}
        self.end_tokens: set[int] = set()
        """The special tokens that end the answers."""
        self.sample = ""
        """The first sequence that is trained, with one line for each stretch."""
        self.has_read_all = False
        for document in itertools.islice(documents, CHECKED_ROWS):
            self._rows += 1
            if isinstance(document, ChatRow):
                self._try(document)
            elif isinstance(document, UnusableDocument):
                self._skipped.append(document)
            if self._tokens > CHECKED_TOKENS:
                break
        else:
            self.has_read_all = self._rows < CHECKED_ROWS

    def _try(self, chat: ChatRow) -> None:
        sequences: list[LabelledChat] = []
        done = 0
        while done < len(chat.messages) and len(sequences) < CHECKED_SEQUENCES:
            skips = self._options.skips_incomplete
            sequence = label_chat(chat, self._tokenizer, self._seq_len, done, skips_incomplete=skips)
            if isinstance(sequence, UnusableDocument):
                self._skipped.append(sequence)
                if not sequence.is_too_long:
                    self._unrendered.append(sequence)
                break
            sequences.append(sequence)
            if sequence.end_token is not None:
                self.end_tokens.add(sequence.end_token)
            done = sequence.done
            self._tokens += len(sequence.inputs)
            self.sample = self.sample or _shown(sequence, chat.where)
        if len(sequences) > 1:
            self._split_rows += 1
        for warning in dict.fromkeys(each for sequence in sequences for each in sequence.warnings):
            self._warnings[warning] += 1
            self._first_rows.setdefault(warning, chat.where)

    def require_usable(self, which: str = "the first") -> None:
        """Raise ConfigError if too many rows would be skipped. ``which`` stands before their number in the message."""
        broken = [each for each in self._skipped if each.broken]
        unfit = sum(not each.is_unwanted for each in self._skipped)
        if len(broken) <= MAX_BROKEN_SHARE * CHECKED_ROWS and max(1, unfit) <= self._rows - len(self._skipped):
            return
        example = max(broken, [each for each in self._skipped if not each.broken], key=len)[0]
        remedy = f" ({CHAT_TEMPLATE} can name another)" if "chat template" in example.why else ""
        rule = "hold chats of which at most a tenth are broken, and at least half can be trained"
        value = f"{len(self._skipped)} unusable among {which} {self._rows}: {example}{remedy}"
        raise self._options.error(rule, value)

    def add_sample(self, sample: ChatCheck) -> None:
        """Take in the check of rows from all over the source. Raises ConfigError if too many would be skipped."""
        sample.require_usable("a sample of")
        self._sampled = sample

    def require_fitting_template(self) -> None:
        """Raise ConfigError if the template would cost more than a few chats."""
        check = self._sampled or self
        if len(lost := check._unrendered) > min(FEW_ROWS, max(1, MAX_BROKEN_SHARE * check._rows)):
            ways = f"name another template with {CHAT_TEMPLATE}, or remove those rows"
            value = f"{len(lost)} of {check._rows} checked rows that would be skipped, as {lost[0]}: {ways}"
            raise self._options.error("hold chats that the chat template renders in full", value)

    @property
    def has_long_chats(self) -> bool:
        """Whether any row is skipped for its length."""
        skipped = self._skipped + (self._sampled._skipped if self._sampled else [])
        return any(each.is_too_long for each in skipped)

    def lines(self) -> list[str]:
        """Return the warnings, and the counts."""
        of_all = f"of the first {self._rows} rows"
        lines = [
            f"{warning}: in {count} {of_all}, as {self._first_rows[warning]}"
            for warning, count in self._warnings.most_common(MAX_WARNINGS)
        ]
        if self._split_rows:
            reason = "the chat template renders an answer differently once another turn follows"
            lines.append(f"{self._split_rows} {of_all} are trained as several sequences, because {reason}")
        example = f", as {self._skipped[0]}" if self._skipped else ""
        lines.append(f"only the answers count in the loss; {len(self._skipped)} {of_all} are skipped{example}")
        if (sample := self._sampled) and (skipped := sample._skipped):
            lines.append(f"{len(skipped)} of a sample of {sample._rows} rows are skipped, as {skipped[0]}")
        return lines


def _shown(sequence: LabelledChat, where: str) -> str:
    bounds = [0, *itertools.chain(*sequence.trained), len(sequence.text)]
    lines = [f"sample: {where}"]
    for label, (begin, end) in zip(itertools.cycle(("context", "TRAINED")), itertools.pairwise(bounds)):
        stretch = sequence.text[begin:end]
        if len(stretch) > SHOWN_CHARACTERS:
            stretch = f"{stretch[: SHOWN_CHARACTERS // 2]} ... {stretch[-SHOWN_CHARACTERS // 2 :]}"
        if stretch:
            lines.append(f"  {label}  {json.dumps(stretch, ensure_ascii=False)}")
    return "\n".join(lines if len(lines) <= 12 else [*lines[:7], "  ...", *lines[-4:]])
