"""The files that monarch-titan 0.1.0 read for a path.

A run that it has started keeps these files, because its data positions refer to them.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator
from pathlib import Path

from monarch_titan.data.file_ranges import FileRange, Format, standard_library, suffixes

FORMATS: dict[str, Format] = {
    ".bin": "tokens",
    ".jsonl": "jsonl",
    ".md": "text",
    ".npy": "tokens",
    ".parquet": "parquet",
    ".py": "text",
    ".txt": "text",
}


def _format(path: str) -> Format | None:
    suffix, compression = suffixes(path)
    if not compression:
        return FORMATS.get(suffix)
    kind = "jsonl" if suffix == ".json" else FORMATS.get(suffix)
    return kind if kind in ("text", "jsonl") else None


def _walk(folder: str) -> Iterator[str]:
    """Yield the files below a folder by name, except hidden ones and those in linked folders."""
    with os.scandir(folder) as entries:
        names = sorted((entry.name, entry.is_dir()) for entry in entries if not entry.name.startswith("."))
    for name, is_folder in names:
        path = os.path.join(folder, name)
        if not is_folder:
            yield path
        elif not os.path.islink(path):
            yield from _walk(path)


def _paths(path: str | None) -> list[str]:
    """Return the files of any format that a file name, a folder, a pattern or a Megatron prefix stood for."""
    if path is None:
        return list(standard_library())
    root = str(Path(path).expanduser())
    if os.path.isdir(root):
        return list(_walk(root))
    if not (_format(root) and os.path.exists(root)) and os.path.isfile(tokens := f"{root.removesuffix('.idx')}.bin"):
        return [tokens]
    matches = [root] if os.path.exists(root) else sorted(glob.glob(root, recursive=True))
    return list(dict.fromkeys(file for each in matches for file in (_walk(each) if os.path.isdir(each) else [each])))


def released_files(path: str | None, dtype: str | None) -> list[FileRange]:
    """Return the non-empty files that were read: text or else token files, without compressed duplicates.

    Raises OSError.
    """
    known: list[tuple[str, Format]] = [(each, kind) for each in _paths(path) if (kind := _format(each))]
    texts, tokens = ([each for each in known if (each[1] == "tokens") == wanted] for wanted in (False, True))
    only_readme = all(Path(each).stem.lower() == "readme" for each, _ in texts)
    chosen = tokens if tokens and (dtype or only_readme) else texts
    files = [FileRange(each, size, kind) for each, kind in chosen if (size := os.path.getsize(each))]
    plain = {file.path for file in files if not file.compressed}
    return [file for file in files if not (file.compressed and os.path.splitext(file.path)[0] in plain)]


def indexed_files(path: str | None) -> list[FileRange]:
    """Return the files that ``IndexedCorpus`` reads: no compressed ones, and no tokens. Raises OSError."""
    kinds = {each: FORMATS.get(os.path.splitext(each)[1].lower()) for each in _paths(path)}
    sized = (FileRange(each, os.path.getsize(each), kind) for each, kind in kinds.items() if kind and kind != "tokens")
    return [file for file in sized if file.size]
