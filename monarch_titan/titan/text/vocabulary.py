"""The meaning of a tokenizer's ids, whatever the form of its files."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from monarch_titan.titan.hf.hugging_face import byte_library
from monarch_titan.titan.text.tokenizer import PROBE, TransformersTokenizer

PLACEHOLDER = re.compile(r"[<\[].*(unused|reserved|place.?holder).*\d.*[>\]]", re.IGNORECASE)
"""A token that only keeps an id free, such as Llama's ``<|reserved_special_token_3|>``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Vocabulary:
    """The properties of a tokenizer that trained weights depend on."""

    ids: dict[str, int]
    """Without placeholders."""
    merges: list[Any]
    words: list[str]
    """``PROBE`` after normalizing and splitting."""

    @classmethod
    def of_bytes(cls) -> Vocabulary:
        """Return the byte tokenizer's vocabulary, which is the same in its exported form."""
        return cls._of(byte_library(0))

    @classmethod
    def read(cls, folder: Path) -> Vocabulary | None:
        """Return a folder's vocabulary, or None if it has no tokenizer that can be loaded."""
        try:
            library = TransformersTokenizer(tokenizer_path=str(folder)).tokenizer
        except Exception:  # noqa: BLE001 (the library raises this class)
            return None
        return cls._of(library)

    @classmethod
    def _of(cls, library: Any) -> Vocabulary:
        text = PROBE if library.normalizer is None else library.normalizer.normalize_str(PROBE)
        splitter = library.pre_tokenizer
        return cls(
            ids={token: number for token, number in library.get_vocab().items() if not PLACEHOLDER.fullmatch(token)},
            merges=json.loads(library.to_str())["model"].get("merges", []),
            words=[text] if splitter is None else [word for word, _ in splitter.pre_tokenize_str(text)],
        )

    def difference(self, trained: Vocabulary) -> str:
        """Describe the first conflict with the vocabulary of some weights; empty if tokens were at most added."""
        if changed := [(number, token) for token, number in trained.ids.items() if self.ids.get(token) != number]:
            number, token = min(changed)
            if token not in self.ids:
                return f"the token {token!r} (id {number}) is missing"
            return f"the token {token!r} has the id {self.ids[token]} and not {number}"
        return "" if self.merges == trained.merges else "the merges differ"
