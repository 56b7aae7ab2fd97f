"""Binds the records of live jobs and hosts to the folder of their run, because users copy that folder.

In a copy of the folder, ``hosts.json``, the leases and the records of Monarch's jobs describe the original's jobs.
"""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path

from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import write_atomically

OWNER = "hosts/owner.json"
"""The folder's path as its controller has resolved it, and as the hosts get it. This is a separate file, because
agents of earlier versions could not read a ``hosts.json`` with more keys."""

LIVE_RECORDS = ("hosts.json", "hosts/*.lease", "hosts/*.ending", "hosts/*.job", "hosts/*.stage")


def is_copy(folder: Path) -> bool:
    """Return whether a folder's records were made in another folder. False if an earlier version stored no owner.

    Raises OSError.
    """
    try:
        paths = json.loads(shared_files.read_file(folder / OWNER) or b"")
        found = (shared_files.read(Path(path), os.stat) for path in paths)
        original = next(filter(None, found), None)  # a container may have only one of the two paths
    except (ValueError, TypeError):
        return False
    except shared_files.UnreadablePath as error:
        if error.errno != errno.EACCES:
            raise
        return error.filename != str(folder / OWNER)  # a colleague's folder is not this one
    return original is None or not os.path.samestat(original, folder.stat())


def claim(folder: Path) -> None:
    """Delete the records that were copied into a folder, and bind later ones to it. Requires the folder's lock."""
    (folder / OWNER).parent.mkdir(exist_ok=True)
    if is_copy(folder):
        for record in [path for pattern in LIVE_RECORDS for path in folder.glob(pattern)]:
            record.unlink()
    write_atomically(folder / OWNER, json.dumps([str(folder.resolve()), str(folder.absolute())]))
