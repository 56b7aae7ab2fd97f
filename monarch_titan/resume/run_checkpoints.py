"""The checkpoints that the controller of a running start can return to."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from monarch_titan.checkpoints.bucket.mover import TransferResult
from monarch_titan.checkpoints.bucket.transfers import BucketTransfers
from monarch_titan.checkpoints.folder.positions import ledger
from monarch_titan.checkpoints.folder.resume_choice import ResumePoint
from monarch_titan.checkpoints.folder.step_files import CheckpointCorrupt
from monarch_titan.control.contracts import CheckpointDamage, RestartCheckpoint
from monarch_titan.control.data_positions import DataLedger
from monarch_titan.control.events import CheckpointDownloaded, DownloadFailed, DownloadStarted, Event, Resumed
from monarch_titan.errors import ConfigError, RunFailed, reason_of
from monarch_titan.resume.checks import SKIP_DATA, adapt
from monarch_titan.resume.damaged_files import SavedFiles
from monarch_titan.resume.data import list_data
from monarch_titan.resume.one_time_options import apply_once
from monarch_titan.resume.run import SavedRun
from monarch_titan.resume.source_tokens import continue_sources
from monarch_titan.runtime import shared_files
from monarch_titan.runtime.tasks import run_in_thread
from monarch_titan.runtime.timeouts import BUCKET_OUTAGE_SECONDS, MAX_UPLOAD_RETRY_SECONDS, RETRY_SECONDS
from monarch_titan.titan import installed

if TYPE_CHECKING:
    from monarch_titan.training.trainer import MonarchTrainer

logger = logging.getLogger(__name__)


class RunCheckpoints:
    """Implements ``control.contracts.CheckpointCatalog`` for a start that has begun.

    Args:
        first: the checkpoint that this start resumes from.
        log: receives the events.
        on_adapted: called when ``first`` was damaged, and ``config`` has been adapted to another checkpoint.
    """

    def __init__(
        self,
        config: MonarchTrainer.Config,
        saved: SavedRun,
        first: ResumePoint,
        log: Callable[[Event], None],
        on_adapted: Callable[[], None] = lambda: None,
    ) -> None:
        self._config = config
        self._saved = saved
        self._log = log
        self._on_adapted = on_adapted
        self.first = first
        self.start = saved.start
        self.downloaded = asyncio.Event()
        """Set while no replica has to wait for a download."""
        self._downloads: asyncio.Queue[int] = asyncio.Queue()
        self._has_damage = False
        """Whether ranks have found damage since the last choice."""
        self.downloaded.set()
        self._request_download(first.step)

    def _request_download(self, step: int) -> None:
        if step in self._saved.files.stored:
            self.downloaded.clear()
            self._downloads.put_nowait(step)

    async def download(self, transfers: BucketTransfers) -> None:
        """Download the files that each chosen checkpoint lacks. Never returns; raises RunFailed."""
        while True:
            await download_missing(self._saved.files, await self._downloads.get(), transfers, self._log)
            if self._downloads.empty():
                self.downloaded.set()

    async def last_step(self) -> int:
        steps = await run_in_thread(self._saved.folder.steps) if self._saved.saves else []
        return max([self.first.step, *steps])

    async def newest_unread(self) -> RestartCheckpoint:
        point = await run_in_thread(self._saved.choose_here)
        if point.start != self.start:
            return RestartCheckpoint()
        return RestartCheckpoint(step=point.step, outer_step=point.outer_step, replicas=point.replicas)

    async def confirm_damage(self, replica: int, step: int, file: str) -> CheckpointDamage | None:
        folder = self._saved.folder
        files = self._saved.files
        checkpoint = folder.step_dir(replica, step)
        fault = None
        with contextlib.suppress(OSError):
            fault = await run_in_thread(lambda: files.examine(checkpoint, file))
        if fault is None:
            return None
        self._has_damage = True
        replicas = range(self._config.monarch.data_shards)
        sharers = [each for each in replicas if folder.step_dir(each, step) / file in files.damaged]
        return CheckpointDamage(reason=f"{checkpoint.relative_to(folder.path)}: {fault}", replicas=sharers)

    async def newest(self, replicas: Sequence[int]) -> RestartCheckpoint:
        before = self.first
        try:
            point = await run_in_thread(lambda: self._return_to(self._choose(), replicas))
        except ConfigError as error:
            raise RunFailed(f"step {before.step} is damaged, and for the checkpoint before it, {error}") from error
        if self.first is not before:
            self._on_adapted()
        if self.first.step != before.step:
            self._log(resumed_event(point, self._config))
        self._request_download(point.step)
        positions = await run_in_thread(lambda: self.ledger(point))
        return RestartCheckpoint(
            step=point.step, outer_step=point.outer_step, replicas=point.replicas, heirs=point.heirs, ledger=positions
        )

    def _choose(self) -> ResumePoint:
        """Return the newest checkpoint that this start has saved, else the one it resumed from, else an older one."""
        while True:
            point = self._newest_usable()
            if point.start == self.start:
                return point
            if point.step == self.first.step and set(self.first.replicas) <= set(point.replicas):
                return dataclasses.replace(self.first, ignored=point.ignored)
            self._require_allowed(point)
            apply_once(self._config, point)  # this step may be from before the phase
            try:
                self.first = adapt(self._config, self._saved, point)
            except CheckpointCorrupt:
                self._has_damage = True
                continue
            data = list_data(self._config, self.first)
            data.store(self._saved.folder.path, self.first.readers)
            continue_sources(self._config, self.first, data)
            return self.first

    def _newest_usable(self) -> ResumePoint:
        """Return the newest checkpoint that is not known to be damaged.

        The bucket is asked only if a checkpoint is damaged or gone, so that its outage delays no other restart.
        """
        point = self._saved.choose_here()
        if self._has_damage or point.step < self.first.step:
            self._has_damage = False
            deadline = time.monotonic() + BUCKET_OUTAGE_SECONDS  # going back abandons the bucket's later steps
            while time.monotonic() < deadline:
                try:
                    return self._saved.choose()
                except ConfigError as error:
                    logger.warning("the restart gets no answer from the bucket: %s", error)
                    if not isinstance(error.__cause__, OSError):  # it was unreachable at the start
                        break
                time.sleep(RETRY_SECONDS)
        return point

    def _require_allowed(self, point: ResumePoint) -> None:
        """Raise RunFailed unless a start with these options would have chosen this checkpoint too."""
        reason = point.ignored[-1] if point.ignored else f"step {self.first.step} is gone"
        if not point.step:
            raise RunFailed(f"no intact checkpoint is left to resume from: {reason}")
        skip = self._config.monarch.skip_data
        if installed.titan_options(self._config).load_step not in (-1, point.step):
            raise RunFailed(f"the step of checkpoint.load_step is damaged: {reason}")
        if skip and point.step != skip[0] and point.record.one_time.skip_data != skip:
            raise RunFailed(f"the step of {SKIP_DATA} is damaged: {reason}")

    def _return_to(self, point: ResumePoint, replicas: Sequence[int]) -> ResumePoint:
        try:
            point = self._saved.return_to(point, replicas)
        except shared_files.UnreadablePath:
            raise
        except (OSError, CheckpointCorrupt) as error:  # the replicas that have a checkpoint can still resume
            logger.warning("could not prepare step %d for the restart: %s", point.step, error)
        for line in point.ignored:
            logger.warning("checkpoint not used: %s", line)
        return point

    def ledger(self, point: ResumePoint) -> DataLedger:
        """Return the data positions of a checkpoint, or none if the run's dataloaders start without a position."""
        loads = installed.titan_options(self._config).loads_data_position and point.readers is None
        if point.step and (loads or point.start == self.start):
            return ledger(self._saved.folder.all_checkpoints(), point, self._saved.files.fetch)
        return DataLedger()


def resumed_event(point: ResumePoint, config: MonarchTrainer.Config) -> Resumed:
    """Return the event for the checkpoint that a start resumes from."""
    record = config.torchtitan.start.record or point.record
    return Resumed(
        step=point.step,
        outer_step=point.outer_step,
        replicas=point.replicas,
        ignored=point.ignored,
        notes=point.notes,
        tokens=record.tokens or 0,
        repeated_steps=record.make_up.repeated,
        added_steps=record.make_up.added,
        parent=None if record.parent is None else dataclasses.asdict(record.parent),
    )


async def download_missing(
    files: SavedFiles, step: int, transfers: BucketTransfers, log: Callable[[Event], None]
) -> None:
    """Download a step's missing files. A damaged one stays missing, for the ranks to report. Raises RunFailed."""
    left = {content.sha256: content for content in await run_in_thread(lambda: files.missing(step))}
    if not left:
        return
    stored = files.stored[step]
    log(DownloadStarted(step=step, url=stored.url, bytes=sum(content.size for content in left.values())))
    began = last_progress = time.monotonic()
    pause = RETRY_SECONDS

    def note(outcome: TransferResult) -> None:
        nonlocal last_progress
        if ended := [left.pop(sha256) for sha256 in (*outcome.arrived, *outcome.damaged)]:
            files.note_downloaded(step, ended, outcome)
            last_progress = time.monotonic()

    while left:
        try:
            await transfers.move(stored.name, list(left.values()), note, upload=False)
        except OSError as error:
            if time.monotonic() + pause > last_progress + BUCKET_OUTAGE_SECONDS:
                remedy = "the same command resumes the download"
                raise RunFailed(f"{stored.url} cannot be downloaded ({reason_of(error)}): {remedy}") from error
            if pause == RETRY_SECONDS:
                log(DownloadFailed(url=stored.url, error=reason_of(error)))
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_UPLOAD_RETRY_SECONDS)
    log(CheckpointDownloaded(step=step, seconds=round(time.monotonic() - began, 3)))
