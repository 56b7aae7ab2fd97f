"""The model of the last step. All replicas have the same one, so the first writes it and the others link to it.

A replica claims the work by creating a hidden folder, and puts its name there. If it fails or takes longer than
``FINAL_SAVE_SECONDS``, a peer takes over by creating the next such folder.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from monarch_titan.rank.context import ReplicaContext
from monarch_titan.rank.tensors import from_rank_0
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.file_io import link_folder
from monarch_titan.runtime.timeouts import FINAL_SAVE_SECONDS

POLL_SECONDS = 0.1
NAME_SECONDS = 1.0
CLAIMS = ".model_writers"
DONE = "done"


def save_once(folder: Path, context: ReplicaContext, occasion: str, write: Callable[[], None]) -> None:
    """Link to the model that a peer writes to its own ``folder``, or else ``write`` it. All ranks call this together.

    Args:
        occasion: is the same in all replicas, and tells this model from an earlier one of the same step.
    """
    claims = Path(context.dump_folder).with_name(CLAIMS)
    for turn in itertools.count():
        claim = claims / f"{folder.name}-{occasion}-{turn}"
        if from_rank_0(functools.partial(_take, claim, context)):
            break
        deadline = time.monotonic() + FINAL_SAVE_SECONDS
        while (linked := from_rank_0(functools.partial(_try_link, claim, folder, context, deadline))) is None:
            time.sleep(POLL_SECONDS)
        if linked:
            return
    from_rank_0(lambda: _unlink_shared(folder))
    write()
    from_rank_0(lambda: _mark_done(claim))


def _take(claim: Path, context: ReplicaContext) -> bool:
    """Return whether this replica has to write the model."""
    try:
        claim.mkdir(parents=True)
    except FileExistsError:
        return False
    except OSError:  # the write reports a full disk
        return True
    with contextlib.suppress(OSError):
        (claim / f"{context.replica}-{context.attempt}").mkdir()
    return True


def _mark_done(claim: Path) -> None:
    try:
        (claim / DONE).mkdir()
    except OSError:
        shutil.rmtree(claim, ignore_errors=True)  # or the peers would wait until their deadline


def _unlink_shared(folder: Path) -> None:
    """Remove the files that have links, because writing to them would also change the peers' folders."""
    for path in list(folder.rglob("*")):
        if path.is_file() and path.stat().st_nlink > 1:
            path.unlink()


def _try_link(claim: Path, folder: Path, context: ReplicaContext, deadline: float) -> bool | None:
    """Return whether the model of a claim is now in ``folder``, or None while a peer writes it."""
    try:
        if not (names := set(os.listdir(claim))):  # its replica is about to add its name, unless it has died
            time.sleep(NAME_SECONDS)
            names = set(os.listdir(claim))
        replica, attempt = map(int, min(names, default="").split("-"))
        if DONE not in names:
            ended = replica == context.replica or context.members.has_ended(replica, attempt)
            return False if ended or time.monotonic() > deadline else None
        if (source := context.folder_of(replica, folder)) != folder:
            shared_files.refresh(source)
            link_folder(source, folder)
    except (OSError, ValueError):
        return False
    return True
