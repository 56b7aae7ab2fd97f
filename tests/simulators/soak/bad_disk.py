"""Saves of 16 replicas on a disk that fails and stalls at random: ``python -m tests.simulators.soak.bad_disk 1000``.

Each replica is a thread with one rank's real shares, seal and clean-up. A save must end, and a folder that has its
manifest must have the right bytes.
"""

from __future__ import annotations

import contextlib
import errno
import io
import logging
import os
import pickle
import random
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path
from unittest import mock

import torch

from monarch_titan.checkpoints.folder.run_record import RunRecord
from monarch_titan.checkpoints.folder.step_files import RankManifest, manifest_path, read_positions, verified
from monarch_titan.control.data_positions import KnownPositions
from monarch_titan.runtime import tasks
from monarch_titan.training.saving.manifest_writer import CapturedValues, ManifestWriter
from monarch_titan.training.saving.rank_files import (
    MAX_SHARES,
    CheckpointItem,
    SaveActivity,
    SavingPeer,
    SharedFiles,
    discard,
)

REPLICAS = 16
LONGEST_WAIT, STALL, HUNG = 0.4, 0.5, 120.0
"""Seconds: of a replica's wait for its peers, of a stalled call, and after which a save has hung."""

CALLS = (os, "fsync"), (os, "link"), (os, "rename"), (Path, "open")

_replica = threading.local()


class Killed(BaseException):
    """The replica's process is gone, so it cleans nothing up."""


def _unreliable(call):
    def wrapped(*arguments, **keywords):
        dice, rates = getattr(_replica, "dice", None), getattr(_replica, "rates", {})
        for fault, rate in rates.items():
            if dice.random() < rate:
                if fault == "kill":
                    raise Killed
                if fault == "error":
                    raise OSError(number := dice.choice([errno.EDQUOT, errno.ENOSPC, errno.EIO]), os.strerror(number))
                time.sleep(STALL if fault == "stall" else dice.random() / 50)
        return call(*arguments, **keywords)

    return wrapped


class Save:
    """One step of all replicas."""

    def __init__(self, run, seed):
        dice = random.Random(seed)
        self._run, self._seed, self._ended = run, seed, set()
        self._rates = {"error": dice.choice([0, 0.003, 0.03]), "kill": dice.choice([0, 0.002]), "delay": 0.02}
        self._rates["stall"] = dice.choice([0, 0, 0, 0.002])
        self.folders = [run / f"replica_{replica}/checkpoint/step-1" for replica in range(REPLICAS)]
        self._savers = [
            SavingPeer(folder=folder, is_done=lambda n=n: n in self._ended) for n, folder in enumerate(self.folders)
        ]
        self._values = {f"weight{n}": torch.full((64,), float(seed + n)) for n in range(REPLICAS)}
        self._saved = {name: _saved(value) for name, value in self._values.items()}

    def of(self, replica):
        """Save, and return the outcome and the files with their items. The last step's save is tried again."""
        _replica.dice, _replica.rates = random.Random(f"{self._seed} {replica}"), self._rates
        try:
            for _ in range(1 + self._seed % 2):
                try:
                    return "complete", self._write(replica)
                except OSError:
                    discard(self.folders[replica])
        except Killed:
            if _replica.dice.random() < 0.5:  # without a controller, its peers never hear of it
                self._ended.add(replica)
            return "killed", []
        return "failed", []

    def _write(self, replica):
        folder, loader_states = self.folders[replica], pickle.dumps({replica: {1: replica}})
        place = {"savers": self._savers, "own": replica, "rank": 0, "occasion": str(self._seed)}
        shares = SharedFiles(**place, activity=SaveActivity(), longest_wait=LONGEST_WAIT)
        folder.mkdir(parents=True, exist_ok=True)
        shares.remove_old()
        shares.offer_positions(loader_states)
        common = [
            CheckpointItem(name=name, value=lambda x=x: x, size=x.nbytes, equal=True)
            for name, x in self._values.items()
        ]
        written = shares.write([CheckpointItem(name="own", value=lambda: b"own")], common)
        (folder / ".metadata").write_bytes(b"train_state")
        manifest = RankManifest(replica=replica, rank=0, ranks=1, replicas=REPLICAS, outer_step=1, state="", batches=1)
        capture = CapturedValues(manifest=manifest, loader_states=loader_states, committed=[1] * REPLICAS)
        seals = ManifestWriter(self._run, {}, KnownPositions())
        seals.collect(capture, shares.offered_positions())
        seals.write(folder, capture, [file for file, _ in written], RunRecord())
        return written

    def check(self, replica, outcome, written):
        """Assert that a folder is complete if it looks so, and looks so if its replica says so."""
        folder = self.folders[replica]
        sealed = manifest_path(folder, 0).exists()
        assert sealed == (outcome == "complete") or outcome == "killed", (self._seed, replica, outcome)
        if sealed:
            (manifest,) = verified(folder)
            assert sum(name.endswith(".distcp") for name in manifest.files) == MAX_SHARES + 1, (self._seed, replica)
            assert all(loader_states == {1: shard} for shard, loader_states in read_positions(folder, 0).items())
        for file, items in written:
            content = b"".join(self._saved.get(item.name, b"own") for item in items)
            assert (folder / file.name).read_bytes() == content, (self._seed, replica)


def _saved(value):
    torch.save(value, saved := io.BytesIO())
    return saved.getvalue()


def play(folder, seeds):
    """Save once for each seed, and return the counts of the outcomes. Raises AssertionError and TimeoutError."""
    counts = Counter()
    with contextlib.ExitStack() as patches:
        for owner, name in CALLS:
            patches.enter_context(mock.patch.object(owner, name, _unreliable(getattr(owner, name))))
        for seed in seeds:
            save = Save(run := folder / str(seed), seed)
            threads = [tasks.start(lambda n=n, save=save: save.of(n)) for n in range(REPLICAS)]
            for replica, (outcome, written) in enumerate([thread.result(HUNG) for thread in threads]):
                save.check(replica, outcome, written)
                counts[outcome] += 1
                counts["linked shares"] += sum((save.folders[replica] / f.name).stat().st_nlink > 1 for f, _ in written)
            shutil.rmtree(run)
    return counts


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as scratch:
        found = play(Path(scratch), range(saves := int(sys.argv[1])))
    print(f"{saves} saves of {REPLICAS} replicas: " + ", ".join(f"{count} {name}" for name, count in found.items()))
