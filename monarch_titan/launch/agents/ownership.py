"""Binds the records of live jobs and hosts to the folder of their run, because users copy that folder.

In a copy of the folder, ``hosts.json``, the leases and the records of Monarch's jobs describe the original's jobs.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

from monarch_titan.runtime.files import write_atomically

OWNER = "hosts/owner.json"
"""The folder's path as its controller has resolved it, and as the hosts get it. This is a separate file, because
agents of earlier versions could not read a ``hosts.json`` with more keys."""

LIVE_RECORDS = ("hosts.json", "hosts/*.lease", "hosts/*.ending", "hosts/*.job", "hosts/*.stage")


def is_copy(folder: Path) -> bool:
    """Return whether a folder's records were made in another folder. False if an earlier version stored no owner."""
    try:
        resolved, given = json.loads((folder / OWNER).read_text(encoding="utf-8"))
    except (OSError, ValueError, TypeError):
        return False
    try:
        # A container may have only one of the two paths.
        return not folder.samefile(resolved if os.path.exists(resolved) else given)
    except OSError:
        return True


def claim(folder: Path) -> None:
    """Delete the records that were copied into a folder, and bind later ones to it. Requires the folder's lock."""
    (folder / OWNER).parent.mkdir(exist_ok=True)
    if is_copy(folder):
        for record in [path for pattern in LIVE_RECORDS for path in folder.glob(pattern)]:
            record.unlink()
    write_atomically(folder / OWNER, json.dumps([str(folder.resolve()), str(folder.absolute())]))
