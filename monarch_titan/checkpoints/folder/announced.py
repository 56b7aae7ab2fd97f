"""The checkpoints that replicas have reported as saved. The controller's host may see their files later than that."""

from __future__ import annotations

import threading
import time
from pathlib import Path

from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import CheckpointCorrupt, manifest_path, read_manifest
from monarch_titan.control.events import CheckpointSaved, Event
from monarch_titan.runtime.shared_files import wait_for


class AnnouncedCheckpoints:
    """Call it with every event, and call ``wait`` before the folder is read. Thread-safe."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._unseen: dict[int, tuple[Path, float]] = {}
        """Replica -> the folder of its newest step, and the time of its report."""

    def __call__(self, event: Event) -> None:
        if isinstance(event, CheckpointSaved):
            with self._lock:
                self._unseen[event.replica] = self._folder.step_dir(event.replica, event.step), time.monotonic()

    def wait(self) -> list[Path]:
        """Wait until this host sees them. Returns those that have not appeared in time, each once. Raises OSError."""
        with self._lock:
            unseen = dict(self._unseen)
        missing = [step_dir for step_dir, since in unseen.values() if not _wait_for_manifests(step_dir, since)]
        with self._lock:
            self._unseen = {replica: each for replica, each in self._unseen.items() if each != unseen.get(replica)}
        return missing


def _wait_for_manifests(step_dir: Path, since: float) -> bool:
    if not wait_for(manifest_path(step_dir, 0), since):
        return False
    try:
        ranks = read_manifest(step_dir, 0).ranks
    except CheckpointCorrupt:  # the choice of the step reports that
        return True
    return all(wait_for(manifest_path(step_dir, rank), since) for rank in range(1, ranks))
