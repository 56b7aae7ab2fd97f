"""Knows which large files of a run's checkpoints are damaged or missing, and which of those its bucket has."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from monarch_titan.checkpoints.bucket.download import StoredStep
from monarch_titan.checkpoints.bucket.mover import ObjectContent, TransferResult
from monarch_titan.checkpoints.bucket.objects import StoredFile
from monarch_titan.checkpoints.folder.run_folder import RunFolder
from monarch_titan.checkpoints.folder.step_files import (
    CheckpointCorrupt,
    FileDamaged,
    Hashes,
    RankManifest,
    is_large,
    read_manifests,
    step_of,
    verify,
)

MAX_DOWNLOADS = 2
"""Most downloads of one file in one start of the run. If the file is still damaged, the disk is at fault."""


class SavedFiles:
    """What one start has learnt about the files of the run's checkpoints."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self.stored: dict[int, StoredStep] = {}
        """The steps in the bucket that have something that the folder lacks."""
        self.damaged: dict[Path, FileDamaged] = {}
        """The large files in the folder that were read, and found damaged."""
        self._downloads: Counter[Path] = Counter()
        self._reading = threading.Lock()

    def checker(self) -> Callable[[Path], list[RankManifest]]:
        """Return a function that gives the manifests of a replica's usable checkpoint, or raises CheckpointCorrupt.

        It reads small files, each content once. A large file must have its size, or be in the bucket.
        """
        return functools.partial(self._usable_manifests, hashes={})

    def _usable_manifests(self, step_dir: Path, hashes: Hashes) -> list[RankManifest]:
        manifests = read_manifests(step_dir)
        for manifest in manifests:
            for name, (_, sha256) in manifest.files.items():
                if not is_large(name):
                    verify(step_dir, manifest, name, hashes=hashes)
                elif not self._is_stored(step_dir, sha256) and (fault := self._fault(step_dir, manifest, name)):
                    raise fault
        return manifests

    def _is_stored(self, step_dir: Path, sha256: str) -> bool:
        stored = self.stored.get(step_of(step_dir))
        return stored is not None and sha256 in stored.intact

    def _fault(self, step_dir: Path, manifest: RankManifest, name: str) -> FileDamaged | None:
        """Return the known damage of a large file, if any, without reading the file."""
        try:
            verify(step_dir, manifest, name, read=False)
        except FileDamaged as fault:
            return self.damaged.get(step_dir / name, fault)
        return self.damaged.get(step_dir / name)

    def usable_replicas(self, step: int) -> dict[int, list[RankManifest]]:
        """Return the manifests of each replica whose checkpoint of a step is usable."""
        check = self.checker()
        usable = {}
        for replica in self._folder.replicas():
            with contextlib.suppress(CheckpointCorrupt):
                usable[replica] = check(self._folder.step_dir(replica, step))
        return usable

    def forget_after(self, step: int) -> None:
        """Forget the later steps, which the run is about to save again."""
        self.stored = {each: stored for each, stored in self.stored.items() if each <= step}
        self.damaged = {path: fault for path, fault in self.damaged.items() if step_of(path.parent) <= step}

    # Damage ----------------------------------------------------------------------------------------------------------

    def examine(self, step_dir: Path, name: str) -> CheckpointCorrupt | None:
        """Read one file, and return its fault. All links to a damaged file are ruled out.

        Raises OSError if the storage is at fault. Treating that as damage would rule out all steps, one by one.
        """
        with self._reading:  # all replicas report a share that they have in common
            if (step_dir / name) in self.damaged:
                return self.damaged[step_dir / name]
            try:
                for manifest in (each for each in read_manifests(step_dir) if name in each.files):
                    verify(step_dir, manifest, name)
            except CheckpointCorrupt as fault:
                if self._downloads[step_dir / name] >= MAX_DOWNLOADS:
                    raise OSError(str(fault)) from fault
                if isinstance(fault, FileDamaged) and is_large(fault.name):
                    self.damaged |= dict.fromkeys(self._links(step_dir, name), fault)
                return fault
        return None

    def _links(self, step_dir: Path, name: str) -> list[Path]:
        links = [step_dir / name]
        for replica in self._folder.replicas():
            with contextlib.suppress(OSError):
                if (path := self._folder.step_dir(replica, step_of(step_dir)) / name).samefile(step_dir / name):
                    links.append(path)
        return links

    def require_intact(self, step_dir: Path, names: Collection[str]) -> None:
        """Get and verify large files that this process is about to read. Raises CheckpointCorrupt, OSError."""
        self.fetch(step_dir, names)
        for name in filter(is_large, names):
            if fault := self.examine(step_dir, name):
                raise fault

    def fetch(self, step_dir: Path, names: Collection[str]) -> None:
        """Download those of a replica's files that only the bucket has. Raises CheckpointCorrupt, OSError."""
        step = step_of(step_dir)
        if (stored := self.stored.get(step)) is None:
            return
        for manifest in read_manifests(step_dir):
            for name in manifest.files.keys() & names:
                size, sha256 = manifest.files[name]
                if sha256 not in stored.intact or not self._fault(step_dir, manifest, name):
                    continue
                if stored.bucket.get(step_dir / name, stored.name, StoredFile(size=size, sha256=sha256, shared=False)):
                    self.damaged.pop(step_dir / name, None)
                else:
                    content = ObjectContent(size=size, sha256=sha256, paths=[str(step_dir / name)])
                    self.note_downloaded(step, [content], TransferResult(damaged=[sha256]))

    # Downloads -------------------------------------------------------------------------------------------------------

    def note_stored(self, step: int, stored: StoredStep) -> None:
        """Record a step in the bucket. Objects that were found damaged stay ruled out."""
        if step in self.stored:
            stored.intact &= self.stored[step].intact
        self.stored[step] = stored

    def missing(self, step: int) -> list[ObjectContent]:
        """Return the objects that the replicas' usable checkpoints of a step need from the bucket."""
        if step not in self.stored:
            return []
        contents: dict[str, ObjectContent] = {}
        for replica, manifests in self.usable_replicas(step).items():
            step_dir = self._folder.step_dir(replica, step)
            for manifest in manifests:
                for name, (size, sha256) in manifest.files.items():
                    if is_large(name) and self._fault(step_dir, manifest, name):
                        content = contents.setdefault(sha256, ObjectContent(size=size, sha256=sha256, paths=[]))
                        content.paths.append(str(step_dir / name))
        return list(contents.values())

    def note_downloaded(self, step: int, contents: Iterable[ObjectContent], outcome: TransferResult) -> None:
        """Record the outcome for some of the ``contents`` that ``missing`` has returned."""
        stored = self.stored[step]
        stored.intact -= set(outcome.damaged)
        arrived = set(outcome.arrived)
        for content in contents:
            if content.sha256 in arrived:
                for path in map(Path, content.paths):
                    self.damaged.pop(path, None)
                    self._downloads[path] += 1
            elif content.sha256 in outcome.damaged:
                for path in map(Path, content.paths):
                    self.damaged[path] = FileDamaged(path.name, f"is missing or damaged in {stored.url}")
