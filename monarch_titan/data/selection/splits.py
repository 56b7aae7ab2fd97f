"""Whether the name of a file says that it is for training, for validation or for tests."""

from __future__ import annotations

import itertools
import re
from typing import NamedTuple

from monarch_titan.data.file_ranges import FileRange, suffixes
from monarch_titan.data.selection.search import FoundFiles

SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("dev", "eval", "evaluation", "heldout", "holdout", "val", "valid", "validation"), "validation"),
    **dict.fromkeys(("test", "testing"), "test"),
}

FINAL = frozenset({"heldout", "holdout", "val", "valid", "validation"})
"""These name a split at the end of any name. The others must be the whole name, or beside a name with ``train``."""


class _Named(NamedTuple):
    split: str
    alone: bool
    """Whether the word is the whole name of a folder or of the file, apart from numbers."""
    final: bool
    """Whether it is one of ``FINAL``, and ends a name that has no spaces."""
    in_folder: bool


def is_script(file: FileRange) -> bool:
    return suffixes(file.path)[0] in (".md", ".py")


def find_splits(found: FoundFiles, files: list[FileRange]) -> dict[str, str]:
    """Return path -> ``train``, ``validation`` or ``test``, for the files whose paths say so."""
    mentions = {file: _mentions(found.name(file.path), script=is_script(file)) for file in files}
    training = [each for each in itertools.chain(*mentions.values()) if each.split == "train"]
    # The last word decides. A folder such as train/ outranks the words in file names, unless those name training, too.
    by_folder = all(each.in_folder for each in training)
    named = {
        file: max(counted, key=lambda each: each.alone and by_folder)
        for file, words in mentions.items()
        if (counted := [each for each in reversed(words) if training or each.alone or each.final])
    }
    if not any(each.split == "train" and each.alone for each in named.values()):  # code has a folder of tests
        named = {file: each for file, each in named.items() if not is_script(file)}
    # Among books or articles, "blood test.txt" is no split.
    in_splits = any(each.split == "train" for each in named.values()) and 2 * len(named) >= len(files)
    return {
        file.path: each.split
        for file, each in named.items()
        if file.format != "text" or in_splits or each.alone or each.final
    }


def _mentions(name: str, *, script: bool) -> list[_Named]:
    """Return the words of a path that are names of splits. The file name of a script does not count."""
    parts = name[: len(name) - len("".join(suffixes(name)))].split("/")
    found = []
    for depth, part in enumerate(parts[:-1] if script else parts, 1):
        words = _words(part)
        for number, word in enumerate(words, 1):
            if word in SPLITS:
                final = word in FINAL and number == len(words) and " " not in part
                found.append(_Named(SPLITS[word], len(words) == 1, final, depth < len(parts)))
    return found


def _words(part: str) -> list[str]:
    spaced = re.sub(r"held.out", "heldout", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", part).lower())
    words = (re.sub(r"(set|data)$", "", word) for word in re.findall("[a-z]+", spaced))
    return [word for word in words if word not in ("", "of")]
