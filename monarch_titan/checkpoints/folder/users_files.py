"""Keeps the files that a user has put into ``dump_folder`` under a name that a start writes.

Our other names there need no care: they begin with a dot, or have a hash or a replica's number, or are logs, to which
a start only appends.
"""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.runtime import shared_files

OURS = {
    "events.jsonl": rb'"event":\s*"(run_started|step|outer_step|quorum)"',
    "first_model.json": rb'"revision"',
    "last_failure.json": rb'"is_repeated"',
}
"""A name -> what every release has written near the beginning of that file."""

OURS_ON_CLUSTERS = {"hosts.json": rb'"word"', "hosts/owner.json": rb'\A\["/'}

OURS_IN_A_NEW_FOLDER = {"run.lock": rb"\A\d+ on ", "starts.json": rb'"starts"', "bucket_history.json": rb'"starts"'}
"""In the folder of a run, such a file is ours even if it is damaged."""

HEAD_BYTES = 2**16


def keep_records(folder: RunFolder, *, on_cluster: bool) -> list[str]:
    """Rename each file that has the name of one of our records, but other content. Returns a line for each.

    Raises OSError.
    """
    patterns = OURS | (OURS_ON_CLUSTERS if on_cluster else {}) | ({} if folder.replicas() else OURS_IN_A_NEW_FOLDER)
    lines = []
    for name, pattern in patterns.items():
        head = (shared_files.read(folder.path / name, _head) or b"").strip(b"\0")
        if head and not re.search(pattern, head):
            lines.append(keep(folder.path / name))
    return lines


def _head(path: Path) -> bytes:
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(HEAD_BYTES)


def keep(path: Path) -> str:
    """Give a user's file a free name such as ``config.original.toml``, and return the line that says so."""
    marks = itertools.chain(["original"], (f"original-{number}" for number in itertools.count(2)))
    names = (path.with_suffix(f".{mark}{path.suffix}") for mark in marks)
    kept = path.rename(next(name for name in names if not os.path.lexists(name)))
    return f"your {path} is now {kept.name}, because the run writes its own {path.name}"
