"""Chooses the checkpoint that a start of the run resumes from, and records that start.

The choice comes from small files and from sizes. Hosts download the large files that the folder lacks, and ranks verify
them before they load them. A damaged one is ruled out here, which changes the next choice.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
from collections.abc import Callable, Collection
from pathlib import Path

from monarch_titan.checkpoints.bucket.download import StoredStep
from monarch_titan.checkpoints.bucket.layout import StepIndex, step_name, steps_of
from monarch_titan.checkpoints.bucket.objects import Bucket
from monarch_titan.checkpoints.bucket.owner import UrlInUse
from monarch_titan.checkpoints.bucket.run_bucket import OtherRun, RunBucket
from monarch_titan.checkpoints.folder.announced import AnnouncedCheckpoints
from monarch_titan.checkpoints.folder.history import HistoryUnreadable, RunHistory, RunStart, new_id
from monarch_titan.checkpoints.folder.resume_choice import (
    ResumePoint,
    for_replicas,
    move_aside,
    newest,
    newest_worth_keeping,
    set_aside,
)
from monarch_titan.checkpoints.folder.run_folder import RunFolder, local_name
from monarch_titan.checkpoints.folder.step_files import CheckpointCorrupt, RankManifest, is_positions, step_of
from monarch_titan.errors import ConfigError, reason_of
from monarch_titan.resume.damaged_files import SavedFiles
from monarch_titan.runtime import shared_files
from monarch_titan.stored.config import read_config
from monarch_titan.stored.step import upgraded_point
from monarch_titan.titan import installed
from monarch_titan.titan.configuration import stored_options


class SavedRun:
    """The checkpoints of a run, as one start sees them.

    Call ``open``, ``choose``, ``require_usable``, ``begin`` and ``close``, in this order and with the folder's lock.
    Without a bucket, nothing is written before ``begin``.

    Args:
        saves: whether the start saves checkpoints. Otherwise it changes neither the history nor the bucket.
    """

    def __init__(self, folder: RunFolder, bucket: Bucket | None = None, *, saves: bool = False) -> None:
        self.folder = folder
        self.saves = saves
        self.start = new_id()
        self.announced = AnnouncedCheckpoints(folder)
        self.remote = None if bucket is None else RunBucket(bucket, folder, self.start, self.announced)
        self.history = RunHistory()
        self.files = SavedFiles(folder)
        self._new_folder = False
        self._outage = ""
        """Why the bucket was unreachable when the start began."""
        self._bucket_steps: list[int] = []
        self._fetched: list[tuple[int, Path]] = []
        """The step and the folder of each replica's checkpoint of which only the small files were downloaded. These
        folders are removed unless the run resumes from their step."""
        self._first_step: int | None = None
        """The earliest step that this start has resumed from. It has saved all later ones itself."""

    def open(self, say: Callable[[str], None] = lambda line: None) -> None:
        """Compare the folder with the bucket. ``say`` gets a line before a long wait. Raises ConfigError."""
        shared_files.refresh_from_root(self.folder.path)
        self._new_folder = not self.folder.steps()
        try:
            self.history = RunHistory() if self._new_folder else self.folder.history()
        except HistoryUnreadable as error:
            if self.remote is not None:  # without a bucket, a new history loses nothing
                cause = f"{reason_of(error)}: replace it with history.json of {self.remote.bucket.url}."
                raise self._refusal("hold the run's history", cause) from error
        if self.remote is None:
            return
        shutil.rmtree(self.folder.transfers, ignore_errors=True)  # of a start that was killed
        try:
            self.history = self.remote.compare(self.history, say, saves=self.saves)
        except shared_files.UnreadablePath:
            raise
        except OSError as error:
            self._outage = reason_of(error)

    def close(self) -> None:
        """Remove the temporary files, and leave the URL to the next start."""
        if self.remote is not None:
            self._remove_fetched(but=0)
            with contextlib.suppress(OSError):
                if self._first_step is None and not self.folder.steps() and not self.folder.config.exists():
                    self.folder.starts.unlink()  # a refused start has fetched it
            shutil.rmtree(self.folder.transfers, ignore_errors=True)
            self.remote.owner.release()

    # The choice ------------------------------------------------------------------------------------------------------

    def choose(self, step: int | None = None) -> ResumePoint:
        """Return ``step``, or the newest usable one, with its small files in the folder. Raises ConfigError."""
        point = self.choose_here(step)
        if self.remote is None:
            return point
        bucket = self.remote.bucket
        if not self.remote.compared:
            if not point.step:
                rule = "be reachable, because it may have checkpoints and dump_folder has none"
                raise bucket.refusal(rule, self._outage)
            note = f"{bucket.url} is unreachable ({self._outage}): any later steps there stay, but are never loaded"
            return dataclasses.replace(point, notes=[note])
        try:
            return self._choose_with(bucket, point, step)
        except shared_files.UnreadablePath:
            raise
        except OSError as error:
            rule = f"be a bucket that can be downloaded to {self.folder.path}"
            raise bucket.refusal(rule, reason_of(error)) from error

    def choose_here(self, step: int | None = None) -> ResumePoint:
        """Return the result of ``choose`` without asking the bucket."""
        self.announced.wait()  # one that stays away is gone
        usable_manifests = self.files.checker()

        def manifests_of(checkpoint: Path) -> list[RankManifest]:
            manifests = usable_manifests(checkpoint)
            if self._is_new(step_of(checkpoint)) and manifests[0].start != self.start:
                raise CheckpointCorrupt("another start has saved it")
            return manifests

        point = newest(self.folder.all_checkpoints(), step, manifests_of)
        last_config = self.folder.config if point.step and self.has_matching_config() else None
        return upgraded_point(point, self.folder, last_config)

    def _is_new(self, step: int) -> bool:
        return self._first_step is not None and step > self._first_step

    def has_matching_config(self) -> bool:
        """Return whether the run's ``config.toml`` is that of a start which has used these checkpoints."""
        stored = read_config(self.folder.config)
        if not (stored and stored_options.saved_checkpoints(stored)):
            return False
        return local_name(stored_options.checkpoint_location(stored)) == self.folder.checkpoint_name

    def _choose_with(self, bucket: Bucket, point: ResumePoint, wanted: int | None) -> ResumePoint:
        """Go back through the steps of the bucket until none can be better than the folder's ``point``."""
        ignored = []
        self._bucket_steps = steps_of(self.history, bucket.sizes())
        for step in self._bucket_steps:
            if wanted not in (None, step) or (self._is_new(step) and not self.saves):
                continue
            if step < point.step and not point.within_window:
                break
            name = step_name(self.history, step)
            if (index := StepIndex.read(bucket, name)) is None:
                ignored.append(f"{bucket.url}/{name}: its index is missing or damaged")
            elif step < point.step and index.outer_step <= point.outer_step:
                if not index.within_window:  # else peers may have ended the window at an earlier step
                    break
            elif step != point.step or index.parts.keys() - point.step_dirs.keys():
                ignored += self._fetch(step, StoredStep(bucket, name, index))
                point = self.choose_here(wanted)
        return dataclasses.replace(point, ignored=[*ignored, *point.ignored])

    def _fetch(self, step: int, stored: StoredStep) -> list[str]:
        """Download the small files of the checkpoints that the folder lacks. Returns a line for each problem."""
        self.files.note_stored(step, stored)
        usable = self.files.usable_replicas(step)
        parts = {replica: checkpoint for replica, checkpoint in stored.index.parts.items() if replica not in usable}
        staging = self.folder.transfers / f"{stored.name}.small"
        first = min(parts, default=0)  # the controller reads its positions
        folders = stored.download(parts, staging, lambda replica, name: replica == first and is_positions(name))
        lines = stored.problems(parts)
        self.folder.store_history(self.history)  # a step without it would be another run
        for replica, folder in folders.items():
            target = self.folder.step_dir(replica, step)
            target.parent.mkdir(parents=True, exist_ok=True)
            if shared_files.exists(target):
                aside = move_aside([target]).name
                lines.append(f"{target.relative_to(self.folder.path)}: damaged, now in {aside}")
            shutil.move(folder, target)
            self._fetched.append((step, target))
        shutil.rmtree(staging)
        return lines

    def _remove_fetched(self, *, but: int) -> None:
        for step, checkpoint in self._fetched:
            if step != but:
                shutil.rmtree(checkpoint, ignore_errors=True)
                with contextlib.suppress(OSError):  # unless they have other files
                    checkpoint.parent.rmdir()
                    checkpoint.parents[1].rmdir()
        self._fetched.clear()

    def require_usable(self, point: ResumePoint) -> None:
        """Raise ConfigError if a start from ``point`` would overwrite saved work, or resume another run."""
        if not point.step:
            self._require_nothing_saved(point)
        elif self._is_foreign(point):
            earlier = (self.choose_here(step) for step in self.folder.steps() if step != point.step)
            if self.remote is None and all(map(self._is_foreign, earlier)):
                self.history = RunHistory()  # its starts have left nothing here
                return
            checkpoint = point.step_dirs[point.replicas[0]].relative_to(self.folder.path)
            remedy = "move it away, and resume it in a folder of its own with monarch-titan branch"
            raise self._refusal("hold the checkpoints of one run", f"another run has saved {checkpoint}: {remedy}.")

    def other_home(self) -> RunFolder | None:
        """Return the folder of the bucket's last start, if that is another one and still has the run."""
        if self.remote is None or self.remote.last_folder in ("", str(self.folder.path.resolve())):
            return None
        home = RunFolder(Path(self.remote.last_folder))
        with contextlib.suppress(OSError):
            if home.history().run == self.history.run and home.steps():
                return home
        return None

    def _is_foreign(self, point: ResumePoint) -> bool:
        """Return whether another run has saved this step.

        Steps from before this run's first start are not foreign: the run began from them.
        """
        starts = self.history.starts
        return bool(starts and point.start) and point.step > starts[0].step and point.start not in self.history.ids

    def _require_nothing_saved(self, point: ResumePoint) -> None:
        folder = self.folder
        reason = f": {point.ignored[0]}" if point.ignored else ""
        if self.remote is not None and self._bucket_steps:
            raise self.remote.bucket.refusal("have no checkpoints or one to resume from", f"{reason[2:]}.")
        if kept := newest_worth_keeping(folder.all_checkpoints()):
            raise ConfigError(
                f"dump_folder must hold no checkpoints or one to resume from, got {str(folder.path)!r}, where a new "
                f"run would overwrite {kept.relative_to(folder.path)}{reason}. "
                "Use another dump_folder, or remove them.",
                option="dump_folder",
            )
        if self.saves and (other := folder.other_checkpoint_name()):
            name = folder.checkpoint_name
            remedy = f"use another dump_folder for a new run, or rename each replica's {other} to {name} to resume"
            rule = f"have no other run, or have its checkpoints in replica_<i>/{name}"
            raise self._refusal(rule, f"it has some in replica_<i>/{other}: {remedy}.")

    def _refusal(self, rule: str, cause: object) -> ConfigError:
        return ConfigError.must("dump_folder", rule, repr(str(self.folder.path)), cause=cause)

    # The start -------------------------------------------------------------------------------------------------------

    def begin(self, point: ResumePoint, replicas: Collection[int], keep: int, *, changed: bool = False) -> ResumePoint:
        """Record a start that has passed all checks. Returns ``point`` as ``return_to`` does. Raises ConfigError.

        Args:
            keep: ``checkpoint.keep_latest_k``.
            changed: whether it trains with other options than those of ``point``.
        """
        is_first = not point.step or point.plain is not None
        self._write_to_bucket(lambda remote: remote.claim(self.history), required=is_first)
        try:
            point = self._resume_from(point, replicas, self.start, keep, changed=changed)
        except OSError as error:
            raise self._refusal("be writable", f"{error.strerror or error}.") from error
        self._write_to_bucket(RunBucket.publish, required=is_first)
        return dataclasses.replace(point, notes=[*point.notes, *self._retention_notes(point.step)])

    def return_to(self, point: ResumePoint, replicas: Collection[int]) -> ResumePoint:
        """Abandon the steps after a checkpoint. Returns it with those of ``replicas`` that load it. Raises OSError."""
        return self._resume_from(point, replicas, new_id(), self.history.starts[-1].keep if self.saves else 0)

    def _resume_from(
        self, point: ResumePoint, replicas: Collection[int], start: str, keep: int, *, changed: bool = False
    ) -> ResumePoint:
        folders = self.folder.all_checkpoints(max(replicas, default=0) + 1)
        ignored = list(point.ignored)
        self._remove_fetched(but=point.step)
        if self.saves:
            if point.step or self._first_step is not None:
                ignored += set_aside(folders, point.step)
            ignored += self._abandoned(point.step)
            self.files.forget_after(point.step)
            path = str(self.folder.path.resolve())
            entry = RunStart(
                id=start,
                step=point.step,
                keep=keep,
                torchtitan=installed.weights_layout(),
                folder=path,
                changed=changed,
                new_folder=self._new_folder,
            )
            self.folder.store_history(self.history.then(entry))
            self.history = self.history.then(entry)
        if not self._is_new(point.step):
            self._first_step = point.step
        return for_replicas(
            folders, dataclasses.replace(point, ignored=ignored), replicas, all_load=start == self.start
        )

    def _abandoned(self, step: int) -> list[str]:
        """Return a line on the bucket's steps after ``step``, and forget them."""
        later = [step_name(self.history, each) for each in reversed(self._bucket_steps) if each > step]
        del self._bucket_steps[: len(later)]
        if self.remote is None or not later:
            return []
        fate = "stay until you delete them, and are never loaded again"
        return [f"{self.remote.bucket.url}: {', '.join(later)}, newer than step {step}, {fate}"]

    def _write_to_bucket(self, write: Callable[[RunBucket], object], *, required: bool) -> None:
        if self.remote is None or not (self.saves and self.remote.compared):
            return
        try:
            write(self.remote)
        except (UrlInUse, OtherRun) as error:
            raise self.remote.refusal(error) from error
        except OSError as error:
            if required:  # otherwise the first upload tries again, and reports it
                raise self.remote.bucket.refusal("be writable", reason_of(error)) from error

    def _retention_notes(self, step: int) -> list[str]:
        if self.remote is None or not (self.saves and self._bucket_steps):
            return []
        saver = self.history.start_of(step)
        if self.history.is_ours(saver):
            return []
        if saver.folder == self.history.starts[-1].folder:
            origin = "were trained with other options"
        else:
            origin = f"were saved in {saver.folder}" if saver.folder else "an earlier version has saved"
        return [f"the steps in {self.remote.bucket.url} that {origin} stay there until you delete them"]
