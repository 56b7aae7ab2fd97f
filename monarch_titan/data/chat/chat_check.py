"""Tries the first chats of a source before a run, and describes how they are trained."""

from __future__ import annotations

import itertools
import json
from collections import Counter
from collections.abc import Iterable

from monarch_titan.data.chat.chats import ChatTokenizer, LabelledChat, label_chat
from monarch_titan.data.chat_rows import ChatRow
from monarch_titan.data.documents import (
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
        self.tokens = 0
        self._split_rows = 0
        self.skipped: list[UnusableDocument] = []
        self._warnings: Counter[str] = Counter()
        self._first_rows: dict[str, str] = {}
        self.end_tokens: set[int] = set()
        """The special tokens that end the answers."""
        self.sample = ""
        """The first sequence that is trained, with one line for each stretch."""
        for document in itertools.islice(documents, CHECKED_ROWS):
            self._rows += 1
            if isinstance(document, ChatRow):
                self._try(document)
            elif isinstance(document, UnusableDocument):
                self.skipped.append(document)
            if self.tokens > CHECKED_TOKENS:
                break

    def _try(self, chat: ChatRow) -> None:
        sequences: list[LabelledChat] = []
        done = 0
        while done < len(chat.messages) and len(sequences) < CHECKED_SEQUENCES:
            skips = self._options.skips_incomplete
            sequence = label_chat(chat, self._tokenizer, self._seq_len, done, skips_incomplete=skips)
            if isinstance(sequence, UnusableDocument):
                self.skipped.append(sequence)
                break
            sequences.append(sequence)
            if sequence.end_token is not None:
                self.end_tokens.add(sequence.end_token)
            done = sequence.done
            self.tokens += len(sequence.inputs)
            self.sample = self.sample or _shown(sequence, chat.where)
        if len(sequences) > 1:
            self._split_rows += 1
        for warning in dict.fromkeys(each for sequence in sequences for each in sequence.warnings):
            self._warnings[warning] += 1
            self._first_rows.setdefault(warning, chat.where)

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
        example = f", as {self.skipped[0]}" if self.skipped else ""
        lines.append(f"only the answers count in the loss; {len(self.skipped)} {of_all} are skipped{example}")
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
