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

TOPICS = frozenset({"dev", "evaluation", "test", "testing", "training"})
"""Unless some file is for training, these name a split only as a whole name. ``self_evaluation`` is a topic."""

FEW_FILES = 16
"""Number of files up to which a text such as ``corpus_test.txt`` is a split, by the earlier rules."""


class _Named(NamedTuple):
    split: str
    alone: bool
    """Whether the word is the whole name of a folder or of the file, apart from numbers."""
    last: bool
    """Whether it ends a name that has no spaces."""
    topic: bool
    in_folder: bool


def is_script(file: FileRange) -> bool:
    return suffixes(file.path)[0] in (".md", ".py")


def find_splits(found: FoundFiles, files: list[FileRange], *, is_earlier: bool) -> dict[str, str]:
    """Return path -> ``train``, ``validation`` or ``test``, for the files whose paths say so.

    Args:
        is_earlier: whether the source was begun before version 0.9.0. Its run may hold out a ``corpus_test.jsonl``.
    """
    mentions = {file: _mentions(found.name(file.path), is_script(file), is_earlier) for file in files}
    training = [each for each in itertools.chain(*mentions.values()) if each.split == "train"]
    # The last word decides. A folder such as train/ outranks the words in file names, unless those name training, too.
    by_folder = all(each.in_folder for each in training)
    named = {
        file: max(counted, key=lambda each: each.alone and by_folder)
        for file, words in mentions.items()
        if (counted := [each for each in reversed(words) if training or not each.topic])
    }
    if not any(each.split == "train" and each.alone for each in named.values()):  # code has a folder of tests
        named = {file: each for file, each in named.items() if not is_script(file)}
    # Among books or articles, "blood test.txt" is no split.
    in_splits = any(each.split == "train" for each in named.values()) and 2 * len(named) >= len(files)
    clear = ("validation", "test") if is_earlier and len(files) <= FEW_FILES else ("validation",)
    return {
        file.path: each.split
        for file, each in named.items()
        if file.format != "text" or in_splits or each.alone or (each.last and each.split in clear)
    }


def _mentions(name: str, script: bool, is_earlier: bool) -> list[_Named]:
    """Return the words of a path that are names of splits. The file name of a script does not count."""
    parts = name[: len(name) - len("".join(suffixes(name)))].split("/")
    found = []
    for depth, part in enumerate(parts[:-1] if script else parts, 1):
        words = _words(part)
        for number, word in enumerate(words, 1):
            if word in SPLITS:
                last = number == len(words)
                topic = word in TOPICS and len(words) > 1 and not (is_earlier and (last or word == "test"))
                found.append(_Named(SPLITS[word], len(words) == 1, last and " " not in part, topic, depth < len(parts)))
    return found


def _words(part: str) -> list[str]:
    spaced = re.sub(r"held.out", "heldout", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", part).lower())
    words = (re.sub(r"(set|data)$", "", word) for word in re.findall("[a-z]+", spaced))
    return [word for word in words if word not in ("", "of")]
