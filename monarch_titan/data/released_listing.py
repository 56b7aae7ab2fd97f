"""The files that a path names, in an order that is the same on every host."""

from __future__ import annotations

import glob
import os
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

from monarch_titan.data.content import COMPRESSIONS, suffixes
from monarch_titan.data.documents import ReadOptions

NOT_STANDARD_LIBRARY = frozenset(
    {"site-packages", "dist-packages", "test", "tests", "idlelib", "lib2to3", "__pycache__"}
)

Format: TypeAlias = Literal["text", "jsonl", "parquet", "tokens"]

FORMATS: dict[str, Format] = {
    ".bin": "tokens",
    ".jsonl": "jsonl",
    ".md": "text",
    ".npy": "tokens",
    ".parquet": "parquet",
    ".py": "text",
    ".txt": "text",
}


class File(NamedTuple):
    """A file of a supported format."""

    path: str
    size: int
    format: Format
    compressed: bool


def _format(path: str) -> Format | None:
    suffix, compression = suffixes(path)
    if not compression:
        return FORMATS.get(suffix)
    kind = "jsonl" if suffix == ".json" else FORMATS.get(suffix)  # C4 and Dolma name JSON Lines .json.gz
    return kind if kind in ("text", "jsonl") else None


def _walk(folder: str, skip: frozenset[str] = frozenset()) -> Iterator[str]:
    """Yield the files below a folder by name, except hidden ones, links to folders, and folders named in ``skip``."""
    with os.scandir(folder) as entries:
        names = sorted((entry.name, entry.is_dir()) for entry in entries if not entry.name.startswith("."))
    for name, is_folder in names:
        path = os.path.join(folder, name)
        if not is_folder:
            yield path
        elif name not in skip and not os.path.islink(path):
            yield from _walk(path, skip)


def list_paths(path: str | None, options: ReadOptions) -> list[str]:
    """Return the files of any format that a file name, a folder, a pattern or a Megatron prefix stands for.

    None selects the sources of the running interpreter's standard library, without its tests. Raises ConfigError if
    the path matches nothing, and OSError if a folder cannot be read.
    """
    if path is None:
        return [file for file in _walk(sysconfig.get_path("stdlib"), NOT_STANDARD_LIBRARY) if file.endswith(".py")]
    if not path.strip():
        raise options.error("name a file or a folder (without it, the standard library is read)", repr(path))
    root = str(Path(path).expanduser())
    if os.path.isdir(root):
        return list(_walk(root))
    if not (_format(root) and os.path.exists(root)) and os.path.isfile(tokens := f"{root.removesuffix('.idx')}.bin"):
        return [tokens]
    if not (matches := [root] if os.path.exists(root) else sorted(glob.glob(root, recursive=True))):
        raise options.error("name a file or a folder that exists", repr(path))
    return list(dict.fromkeys(file for each in matches for file in (_walk(each) if os.path.isdir(each) else [each])))


def find_files(path: str | None, options: ReadOptions) -> tuple[list[File], str]:
    """Return the non-empty files to read, and a note if the path also has data that is not read.

    Token files next to text were probably made from it, so only one of the two is read. The same holds for a compressed
    file next to its uncompressed copy. Raises ConfigError if there is nothing to read, and OSError.
    """
    known: list[tuple[str, Format]] = [(each, kind) for each in list_paths(path, options) if (kind := _format(each))]
    texts = [each for each in known if each[1] != "tokens"]
    tokens, note = [each for each in known if each[1] == "tokens"], ""
    if tokens and (options.dtype or all(Path(each).stem.lower() == "readme" for each, _ in texts)):
        known = tokens
    elif tokens:
        first = tokens[0][0]
        pattern = os.path.join(os.path.dirname(first), f"*{os.path.splitext(first)[1]}")
        known, note = (
            texts,
            f"{options.option} has text, so its token files are not read; to read them, name {pattern!r}",
        )
    files = [File(each, size, kind, bool(suffixes(each)[1])) for each, kind in known if (size := os.path.getsize(each))]
    plain = {file.path for file in files if not file.compressed}
    files = [file for file in files if not (file.compressed and os.path.splitext(file.path)[0] in plain)]
    if not files:
        endings = f"{', '.join(FORMATS)} (text and .jsonl also with {', '.join(COMPRESSIONS)})"
        value = "None, and the standard library has no sources" if path is None else repr(path)
        raise options.error(f"hold a file that is not empty and ends in one of {endings}", value)
    return files, note
